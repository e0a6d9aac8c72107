"""The periodic work of a worker. Begin with chore.py.

WorkerLoop._list_chores() lists a child's chores. The lease keeper runs the heartbeat.
"""
