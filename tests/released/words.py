"""The words that are logged during workflows.fill(), and by the jobs that it leaves."""

FINISHED = ["ended", "member", "rated-0", "rated-1"]
# Jobs that are expired, cancelled, paused or over their rate limit don't run.
DUE = [
    *("later", "fresh", "tick", "after:ended+later", "after:member+after:ended+later"),
    *(f"key-{number}" for number in range(20)),
]
