"""Jobs that wait for other jobs: the dispatch options `after` and `after_group`, and chain().

A follower is a job that was dispatched with `after`. The jobs that it waits for are its
predecessors. A group is a label that several jobs share. See docs/reference/workflows.md.

Begin with after.py. db/queries/followers.py unblocks most followers together with a success,
and followers.py handles the rest.
"""
