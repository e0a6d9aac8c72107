"""Pause a key or a task, or replace its limit, while its jobs wait and run.

A job's row has the limits from its task, queue or dispatch. A LimitKey row holds the pause
or the override, and claims read it whenever they lock the limit. They never wait for
that row, so a caller's open transaction stalls no claim.

- changes.py writes the rows.
- deploys.py applies the limits that a deploy has changed in the code.
- key_checks.py refuses a key that is mistyped.
- periods.py finds the limit that an override refers to.
- task_keys.py makes the jobs of a task obey the task's key.
- wakeups.py unblocks the waiting jobs after a change.
"""
