"""The worker's parent process, which manages child processes and runs no jobs.

Begin with supervisor.py. lease_keeper.py renews the leases of all children.
"""
