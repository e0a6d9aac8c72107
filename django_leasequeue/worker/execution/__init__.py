"""Run claimed jobs in threads and coroutines, and store the outcomes. Begin with executor.py."""
