"""Fair shares: within a queue and priority, the jobs of different tenants take turns.

Claims know nothing of shares. They take jobs in the order of `run_at`, so a worker gives
the next jobs of each share a *turn*: an earlier `run_at` that puts them in a fair order.
A job without a turn can still be claimed, so no thread idles if turns run out.

shares.py defines the option. The modules here are:

- due_times.py tells when a job with a turn was really due.
- backlog.py reads the first due jobs of each share.
- limits_in_force.py applies the pauses and overrides of their keys.
- turns.py computes their turns.
- slow_limits.py finds the jobs that must take turns separately.
- key_order.py finds the jobs that must wait for an earlier job with their concurrency key.
- alternation.py makes room for the jobs without a share.
- moves.py stores the turns.
- sweep.py decides which lanes need how many turns, and calls the others.
"""
