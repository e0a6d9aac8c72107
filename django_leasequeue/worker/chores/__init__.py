"""The periodic work of a worker. Begin with chore.py; WorkerLoop._list_chores() has the list."""
