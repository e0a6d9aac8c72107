"""The rows of steps, loops, sleeps and signals, with which a job continues where it stopped.

Begin with records.py. worker/steps/ implements the methods of a task's context. The rules
that users rely on are in docs/reference/steps.md.
"""
