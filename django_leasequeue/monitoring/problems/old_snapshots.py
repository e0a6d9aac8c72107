"""Find a snapshot that has been open for so many jobs that it slows the queue down.

The harm depends on the number of jobs that have finished since the snapshot was taken,
not on its age. The servers' own measures count transactions, of which workers need very
few for a batch of jobs, so the jobs are counted here.
"""

from bisect import bisect_left
from datetime import datetime, timedelta
from math import ceil
from typing import Any, NamedTuple

from django.db import connections
from django.db.models import Min, QuerySet
from django.utils.translation import gettext as _

from django_leasequeue import db
from django_leasequeue.models import Job, Tally
from django_leasequeue.monitoring.current import scan_running_jobs
from django_leasequeue.monitoring.runs.run_counts import count_runs_since
from django_leasequeue.monitoring.trends import read_finished_job_kinds
from django_leasequeue.utils.time_formats import format_duration

# A snapshot is reported once this many jobs have finished since it was taken.
MIN_FINISHED_JOBS = 10_000
# A younger snapshot is ignored, so that ordinary queries beside a very busy queue aren't reported.
MIN_SNAPSHOT_SECONDS = 5
# A standby reports its snapshot only every ten seconds, so even without any query that
# snapshot is often as old as that.
MIN_STANDBY_SECONDS = 30
# On SQLite, a reader is reported once it retains this much of the write-ahead log.
MIN_WAL_BYTES = 10 * 2**20
# The maximum number of (queue, task) pairs whose finished jobs are read, for each status.
_MAX_TASKS_PER_STATUS = 200
# How far back the first job after a snapshot is searched for.
_MAX_SEARCH_SECONDS = 14 * 86400
# A worker normally stores a minute's Tally within this time after the minute's start.
_TALLY_DELAY = timedelta(minutes=3)
# A job may have opened a transaction if it was claimed at most this many seconds earlier.
_MAX_SECONDS_FROM_CLAIM = 3

# The (status, queue, task) of finished jobs, which are the first columns of their index.
type _JobKinds = list[tuple[str, str, str]]


class OldSnapshot(NamedTuple):
    """A snapshot that slows the queue down.

    - `seconds`: its age, or a lower bound of it. None if unknown.
    - `wal_bytes`: on SQLite, the size of the log that it retains.
    """

    holder: db.SnapshotHolder
    seconds: float | None = None
    wal_bytes: int | None = None


def find_old_snapshot(using: str) -> OldSnapshot | None:
    """Return the oldest snapshot if it slows the queue down.

    This normally runs one query. The others read a bounded number of index entries.
    """
    if connections[using].vendor == "sqlite":
        wal_bytes = db.get_retained_wal_bytes(using, MIN_WAL_BYTES)
        if wal_bytes < MIN_WAL_BYTES:
            return None
        return OldSnapshot(db.SnapshotHolder("unknown"), wal_bytes=wal_bytes)
    holder = db.get_oldest_snapshot_holder(using)
    if holder is None:
        return None
    rows = Job.objects.using(using).order_by()
    if holder.seconds is None and holder.xid is None:
        return OldSnapshot(holder) if _is_purge_held_back(rows) else None
    is_standby = holder.kind in ("standby", "slot")
    min_seconds = MIN_STANDBY_SECONDS if is_standby else MIN_SNAPSHOT_SECONDS
    if holder.seconds is not None and holder.seconds < min_seconds:
        return None
    now = db.database_now(using)
    kinds = read_finished_job_kinds(rows, _MAX_TASKS_PER_STATUS)
    held_seconds = holder.seconds or 0
    if holder.xid is not None:
        held_seconds = _estimate_seconds_since_xid(
            rows, kinds, holder.xid, now, min_seconds
        )
    seconds = held_seconds if holder.seconds is None else holder.seconds
    if seconds < min_seconds:
        return None
    # Both times are rounded down to whole seconds.
    since = now - timedelta(seconds=held_seconds + (holder.xid is not None))
    # The run counts lag by minutes, but include retries and jobs that have been removed.
    if (
        _have_jobs_finished(rows, kinds, since, MIN_FINISHED_JOBS)
        or count_runs_since(using, since) >= MIN_FINISHED_JOBS
    ):
        return OldSnapshot(holder, seconds)
    return None


def _have_jobs_finished(
    rows: QuerySet[Job], kinds: _JobKinds, since: datetime, number: int
) -> bool:
    """Return whether `number` or more existing jobs have finished after `since`."""
    filters = [
        {"status": status, "queue": queue, "task": task, "finished_at__gt": since}
        for status, queue, task in kinds
    ]
    # Divide the limit among the kinds, so that a query reads only about `number` jobs.
    while filters and number > 0:
        share = ceil(number / len(filters))
        counts = db.count_up_to_limit(rows, "leasequeue_finished", filters, share)
        if sum(counts) >= number:
            return True
        number -= sum(count for count in counts if count < share)
        filters = [
            where
            for where, count in zip(filters, counts, strict=True)
            if count == share
        ]
    return False


def _estimate_seconds_since_xid(
    rows: QuerySet[Job], kinds: _JobKinds, xid: str, now: datetime, min_seconds: int
) -> float:
    """Return for at least how long workers have written rows after the transaction id `xid`.

    PostgreSQL has no time for the snapshot of a standby or slot, and hides that of other
    roles' sessions. A transaction may also be much older than its current snapshot.
    The search takes about twenty queries, so it is skipped for times below `min_seconds`.
    """
    start = now - timedelta(seconds=_MAX_SEARCH_SECONDS)

    def is_before_snapshot(seconds_ago: int) -> bool:
        period = start, now - timedelta(seconds=seconds_ago)
        return not db.is_last_finished_job_written_since(rows, kinds, period, xid)

    seconds = 0
    if not is_before_snapshot(max(1, min_seconds)):
        candidates = range(1, _MAX_SEARCH_SECONDS)
        seconds = bisect_left(candidates, True, key=is_before_snapshot)
    # The tallies remain even if finished jobs are removed at once.
    tallies: QuerySet[Tally] = QuerySet(Tally, using=rows.db).filter(minute__gte=start)
    first = db.filter_written_since(tallies, xid).aggregate(first=Min("minute"))[
        "first"
    ]
    return max(seconds, (now - first - _TALLY_DELAY).total_seconds() if first else 0)


def _is_purge_held_back(rows: QuerySet[Job]) -> bool:
    """Return whether InnoDB keeps the index entries of many more runs than have just ended."""
    # Halve the threshold, because the estimate may be capped at half of the table's rows.
    threshold = MIN_FINISHED_JOBS // 2
    entries = db.estimate_lease_index_entries(rows)
    if entries < threshold:
        return False
    # The estimate may also be twice the true number.
    [running] = db.count_up_to_limit(rows, "leasequeue_lease", [{}], entries)
    entries -= 2 * running
    since = db.database_now(rows.db) - timedelta(seconds=MIN_SNAPSHOT_SECONDS)
    return entries >= threshold and not _have_jobs_finished(
        rows, read_finished_job_kinds(rows, _MAX_TASKS_PER_STATUS), since, entries // 4
    )


# --- The text of the warning


def describe_old_snapshot(
    using: str, snapshot: OldSnapshot, session_details: bool
) -> tuple[str, dict[str, Any]]:
    """Return the sentence and the data of the warning. See health() for `session_details`."""
    holder = snapshot.holder
    details = {
        name: (getattr(holder, name) or None) if session_details else None
        for name in ("user", "application", "database")
    }
    job = _find_job_that_began_with(using, holder)
    data = {
        "holder": holder.kind,
        "id": holder.id,
        **details,
        "state": holder.state,
        "seconds": snapshot.seconds,
        "wal_bytes": snapshot.wal_bytes,
        "job": job and job.pk,
    }
    vendor = connections[using].vendor
    sentences = [_describe_harm(snapshot), _describe_holder(holder, details)]
    if job:
        sentences.append(
            _(
                "Job %(job)s (%(task)s) started at the same time, and may have opened it."
            )
            % {"job": job.pk, "task": job.task}
        )
    sentences.append(_get_advice(holder, vendor))
    return " ".join(filter(None, sentences)), data


def _find_job_that_began_with(using: str, holder: db.SnapshotHolder) -> Any:
    """Return the running job that was claimed just before the holder's transaction began.

    Workers don't record their tasks' sessions, since that would cost a statement per job.
    """
    if holder.kind != "session" or holder.seconds is None:
        return None
    # Allow a second for MySQL's rounding, and for the time since the holder was read.
    jobs = scan_running_jobs(
        Job.objects.using(using),
        processing_until__gt=db.DatabaseNow(),
        last_attempted_at__gt=db.DatabaseNow(-holder.seconds - _MAX_SECONDS_FROM_CLAIM),
        last_attempted_at__lt=db.DatabaseNow(-holder.seconds + 1),
    )
    candidates = list(jobs.values_list("pk", "task", named=True)[:2])
    return candidates[0] if len(candidates) == 1 else None


def _describe_harm(snapshot: OldSnapshot) -> str:
    if snapshot.wal_bytes is not None:
        return _(
            "An open read transaction keeps %(size)d MiB of SQLite's write-ahead log from "
            "being checkpointed, which slows the queue down."
        ) % {"size": snapshot.wal_bytes // 2**20}
    if snapshot.seconds is None:
        return _(
            "The database has not purged the old rows of thousands of jobs, which slows the "
            "queue down. The usual cause is a long transaction."
        )
    return _(
        "A transaction has been open for at least %(span)s, in which %(count)d jobs or more "
        "have finished. The database must keep their old rows, which slows the queue down."
    ) % {"span": format_duration(snapshot.seconds), "count": MIN_FINISHED_JOBS}


def _describe_holder(holder: db.SnapshotHolder, details: dict[str, str | None]) -> str:
    sentence = {
        "session": _("It belongs to session %(holder)s."),
        "standby": _("It runs on the standby that is connected as session %(holder)s."),
        "slot": _("A standby holds it through the replication slot %(holder)s."),
        "prepared": _("It is the prepared transaction %(holder)s."),
        "unknown": "",
    }[holder.kind]
    labels = {
        "user": _("user %(user)r"),
        "application": _("application %(application)r"),
        "database": _("database %(database)r"),
    }
    parts = [label % details for name, label in labels.items() if details[name]]
    if holder.state:
        parts.append(holder.state)
    suffix = f" ({', '.join(parts)})" if parts else ""
    return sentence % {"holder": f"{holder.id!r}{suffix}"}


def _get_advice(holder: db.SnapshotHolder, vendor: str) -> str:
    if vendor == "sqlite":
        return _("End the backup, shell or unfinished query that is reading the file.")
    if holder.kind == "unknown":
        needed = "PROCESS ON *.*" if vendor == "mysql" else "SELECT ON pg_stat_activity"
        return _(
            "To have its session named here, grant %(privilege)s to the database user."
        ) % {"privilege": needed}
    if holder.kind == "standby":
        return _("End the query there, or turn off its hot_standby_feedback.")
    literal = "'{}'".format(str(holder.id).replace("'", "''"))
    if holder.kind == "slot":
        return _(
            "End the query there. If the standby is gone for good, run: %(statement)s"
        ) % {"statement": f"SELECT pg_drop_replication_slot({literal});"}
    if holder.kind == "prepared":
        return _(
            "Have its transaction manager finish it, or run in its database: %(statement)s"
        ) % {"statement": f"ROLLBACK PREPARED {literal};"}
    statement = "KILL {};" if vendor == "mysql" else "SELECT pg_terminate_backend({});"
    return _("Let it finish, or end it with: %(statement)s") % {
        "statement": statement.format(holder.id)
    }
