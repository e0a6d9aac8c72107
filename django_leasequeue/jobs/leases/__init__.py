"""The writes of a worker: claim a job, renew its lease, and settle or recover it.

Begin with claim.py. lease_guard.py refuses the writes of a run that has lost its lease.
"""
