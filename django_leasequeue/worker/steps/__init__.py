"""The side of steps, loops, sleeps and signals that runs inside a task. Begin with runner.py."""
