"""Find the job that a thread or coroutine belongs to, and its stack. Begin with current_run.py."""
