"""Store new jobs, and decide what happens to a duplicate.

Begin with dispatch.py. For a job with a dedup id, dedup_pass.py looks up the
id's holder without a lock, locks that job by primary key, checks again and writes.
duplicates.py decides what to write, and conflicts.py what to refuse.
"""
