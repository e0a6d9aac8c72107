"""Store new jobs, and decide what happens to a duplicate.

Begin with dispatch.py. A job with a dedup id then takes dedup_pass.py, which looks up the
id's holder without a lock, locks that job by primary key, checks again and writes.
"""
