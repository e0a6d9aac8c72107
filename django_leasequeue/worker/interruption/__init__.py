"""Stop a running task and the programs that it has started.

Begin with timeout.py, which decides when. interrupts.py raises the exception in the task.
"""
