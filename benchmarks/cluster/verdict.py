"""Checks of the additional invariants that must hold after a run on a cluster."""

import contextlib
import re
from collections import Counter, defaultdict

from django.db.models import Count, Max, Sum

from benchmarks.cluster.dispatcher import RATE_LIMIT
from benchmarks.models import CallerRow, ChaosEffect
from benchmarks.tasks import STEPS
from benchmarks.ticking.schedulers import check_ticks
from django_leasequeue.models import Job, Schedule, Step

# Matches the line that a worker logs after it has stored a job's success.
_SUCCEEDED = re.compile(r"Job (\d+) \(\w+\) succeeded")
_UNHANDLED_CONFLICT = re.compile(
    r"^.*(?:The database rejected updates|TransactionManagementError).*", re.MULTILINE
)
# These tables must have the same contents on all nodes.
_TABLES = [
    model._meta.db_table for model in (Job, Step, Schedule, ChaosEffect, CallerRow)
]


def find_problems(reports, reruns, logs, nodes, lock_dir):
    """Return a message for each violated invariant.

    `reports` holds each dispatcher's error counts and `logs` each worker's output.
    `reruns` holds a job's id for each dispatch that asked it to run again.
    `lock_dir` is the directory in which tasks record exceeded concurrency limits.
    """
    problems = [
        f"A dispatcher got this error {number} times: {error}."
        for report in reports
        for error, number in report["errors"].items()
    ]
    settled = Counter(pk for log in logs for pk in _SUCCEEDED.findall(log))
    problems += [
        f"Job {pk} was settled {n} times."
        for pk, n in settled.items()
        if n > 1 + reruns.count(int(pk))
    ]
    # A conflict must be retried at once, and not be taken for an outage or a bad row.
    problems += [line for log in logs for line in _UNHANDLED_CONFLICT.findall(log)]
    overlaps = lock_dir / "overlaps"
    if overlaps.exists():
        problems += overlaps.read_text().splitlines()
    ticks = Job.objects.filter(tick__isnull=False).values_list("tick", "created_at")
    problems += check_ticks(Schedule.objects.get(), ticks)[0]
    return (
        problems
        + _find_partial_transactions()
        + _find_early_followers()
        + _find_repeated_steps()
        + _find_exceeded_rate()
        + _find_repeated_atomic_writes()
        + _find_diverged_tables(nodes)
    )


def _find_partial_transactions():
    """Return a message for each dispatcher transaction that was only partly committed."""
    jobs = dict(Job.objects.values_list("pk", "meta"))
    caller_rows = list(CallerRow.objects.values_list("args", flat=True))
    added = {pk for pk, outcome in caller_rows if outcome == "added"}
    # A replacing dispatch gives its meta to another caller's job.
    replaced = {pk for pk, outcome in caller_rows if outcome in ("replaced", "rerun")}
    inside = {pk for pk, meta in jobs.items() if meta.get("inside")}
    lost = {pk for pk, _ in caller_rows} - jobs.keys()
    problems = [f"Job {pk} is missing, but its caller's row exists." for pk in lost]
    problems += [
        f"Job {pk} exists without its caller's row." for pk in inside - added - replaced
    ]
    return problems + [
        f"Job {pk} was added by another caller." for pk in added - inside
    ]


def _find_early_followers():
    """Return a message for each job that finished before the group that it had to wait for.

    The check can't use `started_at`. That is the time at which the claim began, and a
    delayed claim can take a job that became available in the meantime.
    """
    ends = dict(
        Job.objects.filter(group__isnull=False)
        .values_list("group")
        .annotate(Max("finished_at"))
    )
    return [
        f"Job {pk} did not wait for {meta['after']}."
        for pk, meta, finished_at in Job.objects.values_list(
            "pk", "meta", "finished_at"
        )
        if "after" in meta and finished_at < ends[meta["after"]]
    ]


def _find_repeated_steps():
    """Return a message for each job with a step that ran again after it was recorded,
    or that a stale run recorded.
    """
    problems, results = [], defaultdict(list)
    for pk, result in Step.objects.order_by("name").values_list("job", "result"):
        results[pk].append(result)
    ran = defaultdict(lambda: [0] * STEPS)
    step_effects = ChaosEffect.objects.filter(step__gt=0)
    for pk, step, claim in step_effects.values_list("job", "step", "claim"):
        ran[pk][step - 1] = max(ran[pk][step - 1], claim)
    for pk in Job.objects.filter(task="chaos_steps").values_list("pk", flat=True):
        # Each step's stored result must come from its last run, and later steps must have used it.
        if results[pk] != [ran[pk][: n + 1] for n in range(STEPS)]:
            problems.append(
                f"Job {pk} ran its steps in claims {ran[pk]}, but stored {results[pk]}."
            )
    return problems


def _find_exceeded_rate():
    """Return a message for each second in which too many rate-limited jobs started."""
    jobs = Job.objects.filter(meta__rate=True).order_by("started_at")
    starts = list(jobs.values_list("started_at", flat=True))
    return [
        f"More than {RATE_LIMIT} jobs started from {first} to {last}."
        for first, last in zip(starts, starts[RATE_LIMIT:], strict=False)
        if (last - first).total_seconds() < 1
    ]


def _find_repeated_atomic_writes():
    """Return a message for each atomic task whose write wasn't committed exactly once."""
    writes = Counter(ChaosEffect.objects.values_list("job", flat=True))
    return [
        f"The write of atomic job {pk} exists {writes[pk]} times."
        for pk in Job.objects.filter(task="chaos_atomic").values_list("pk", flat=True)
        if writes[pk] != 1
    ]


def _find_diverged_tables(nodes):
    """Return a message for each table whose contents differ between the nodes."""
    problems = []
    for table in _TABLES:
        sums = {node.port: _checksum(node, f"benchmark.{table}") for node in nodes}
        if len(set(sums.values())) > 1:
            problems.append(f"The nodes differ in {table}: {sums}.")
    return problems


def _checksum(node, table):
    """Return the checksum of the table once the node has applied the other nodes' commits."""
    with contextlib.closing(node.connect()) as connection:
        cursor = connection.cursor()
        node.read_latest(cursor)
        cursor.execute(f"SELECT 1 FROM {table} LIMIT 1")
        cursor.execute(f"CHECKSUM TABLE {table}")
        return cursor.fetchone()[1]


def collect_counts(reports, nodes):
    """Return the counts for the printed results row."""
    return {
        "steps": Step.objects.count(),
        "groups": Job.objects.aggregate(count=Count("group", distinct=True))["count"],
        "ticks": Schedule.objects.get().fired,
        "skipped": Job.objects.aggregate(sum=Sum("suppressed"))["sum"],
        "refused": sum(node.count_conflicts() for node in nodes),
        "retries": sum(report["retries"] for report in reports),
        "outages": sum(report["outages"] for report in reports),
    }
