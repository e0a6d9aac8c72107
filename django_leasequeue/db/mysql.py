"""The statements that each job needs, as MySQL and MariaDB take them: see `statements`.

No update returns its rows here. So a claim is a locking read and an update of what it locked, and
there is no CLAIM in one. InnoDB locks whatever a statement reads on its way, so the way is forced:
a locking read goes through the index whose order it wants, and a write by primary key. A MariaDB
with innodb_snapshot_isolation would refuse a write that passes rows which others have changed.

The driver puts the values into the text, a list as `(0, 7)`. MySQL assigns from left to right, so
a later expression sees what an earlier one has written.
"""

_NOT_EXPIRED = (
    "(expires_at IS NULL OR started_at IS NOT NULL OR expires_at > UTC_TIMESTAMP(6))"
)

# The row that has a dedup id, whether its dedup window lasts, and whether it has expired.
# {columns}: those of a Job.
FIND_HOLDER = """
SELECT {columns}, dedup_until > UTC_TIMESTAMP(6),
    started_at IS NULL AND expires_at <= COALESCE(finished_at, UTC_TIMESTAMP(6))
FROM leasequeue_job
WHERE queue = %(queue)s AND dedup_id = %(dedup_id)s
"""
# Sees rows that the transaction's snapshot hides.
LOCK_HOLDER = f"{FIND_HOLDER}FOR UPDATE"

# As a plain subquery, MySQL would take the row for a constant and wait for its lock, and MariaDB
# would not and read the whole table.
COUNT_SKIPPED = """
UPDATE (SELECT id FROM leasequeue_job WHERE id = %(id)s LIMIT 1 FOR UPDATE SKIP LOCKED) free
STRAIGHT_JOIN leasequeue_job job ON job.id = free.id
SET job.suppressed = job.suppressed + 1, job.last_suppressed_at = UTC_TIMESTAMP(6)
"""

# Seconds until the job expires; NULL if it has started before this claim.
_EXPIRES_IN = """
    CASE WHEN started_at IS NULL OR (status = 'running' AND started_at = last_attempted_at)
    THEN TIMESTAMPDIFF(MICROSECOND, UTC_TIMESTAMP(6), expires_at) / 1e6 END
"""
# The columns of a ClaimedRow but for the last two, which the claim changes.
_COLUMNS = f"""
    priority, run_at, concurrency_limit, limits, timeout, {_EXPIRES_IN},
    unblocked_at, trace_context, nonce, CASE WHEN nonce IS NULL THEN created_at END,
    id, queue, task, args, kwargs,
    meta, errors, attempts, max_attempts, recoveries, lost_alone, round, concurrency_key
"""


def _of_limited(sql: str) -> str:
    """Return the same statement for limited jobs."""
    return sql.replace("blocked = 0", "blocked = 4")


# A grouping that follows the index from its first column jumps from lane to lane by itself: the
# cost is that of the lanes, not of their rows. MariaDB takes columns that equal a constant out of
# the grouping, which then follows no index: so the status is a range. A claim finds out at no cost
# whether jobs have keys.
_LANES = """
SELECT queue, priority, TIMESTAMPDIFF(MICROSECOND, UTC_TIMESTAMP(6), run_at) / 1e6 AS due_in,
    suspect, 1 AS any_keyed
FROM (
    SELECT suspect, queue, priority, MIN(run_at) AS run_at
    FROM leasequeue_job FORCE INDEX (leasequeue_claim)
    WHERE blocked = 0 AND status >= 'pending' AND status <= 'pending' {of_queues}
    GROUP BY blocked, status, suspect, queue, priority
) heads
WHERE queue NOT IN (SELECT name FROM leasequeue_queue WHERE paused_at IS NOT NULL)
"""
_LIMITS = """
UNION ALL
SELECT NULL,
    (SELECT blocked FROM leasequeue_job FORCE INDEX (leasequeue_claim)
     WHERE blocked = 4 AND status = 'pending' LIMIT 1),
    TIMESTAMPDIFF(MICROSECOND, UTC_TIMESTAMP(6),
        (SELECT MIN(wake_at) FROM leasequeue_waitingline)) / 1e6,
    0, 0
"""
# Both kinds are named, else each lane would be looked at.
_OF_QUEUES = "AND suspect IN (0, 1) AND queue IN %(queues)s"
LANES = _LANES.format(of_queues="") + _LIMITS
LANES_OF_QUEUES = _LANES.format(of_queues=_OF_QUEUES) + _LIMITS
ALL_LANES, ALL_LANES_OF_QUEUES = (
    f"SELECT a.*, 0 FROM ({sql}) a UNION ALL SELECT b.*, 1 FROM ({_of_limited(sql)}) b"
    for sql in (_LANES.format(of_queues=""), _LANES.format(of_queues=_OF_QUEUES))
)

LOCK_DUE = f"""
SELECT {_COLUMNS}, claims + 1, UTC_TIMESTAMP(6)
FROM leasequeue_job FORCE INDEX (leasequeue_claim)
WHERE status = 'pending' AND blocked = 0 AND suspect = %(suspect)s AND queue = %(queue)s
    AND priority = %(priority)s AND run_at <= UTC_TIMESTAMP(6) AND id NOT IN %(unwritable)s
    AND {_NOT_EXPIRED}
ORDER BY run_at, id LIMIT %(limit)s FOR UPDATE SKIP LOCKED
"""
LOCK_DUE_LIMITED = _of_limited(LOCK_DUE)

LOCK_ONE = f"""
SELECT {_COLUMNS}, claims + 1, UTC_TIMESTAMP(6) FROM leasequeue_job FORCE INDEX (PRIMARY)
WHERE id = %(id)s AND status = 'pending' AND blocked IN (0, 1, 4, 5)
    AND {_NOT_EXPIRED}
    AND (%(even_if_not_due)s OR run_at <= UTC_TIMESTAMP(6))
FOR UPDATE SKIP LOCKED
"""

START_LOCKED = """
UPDATE leasequeue_job FORCE INDEX (PRIMARY) SET
    blocked = CASE WHEN limits IS NULL THEN 0 ELSE 4 END,
    status = 'running',
    processing_token = %(token)s,
    processing_until = UTC_TIMESTAMP(6) + INTERVAL %(lease)s SECOND,
    claims = claims + 1,
    worker = %(worker)s,
    worker_ids = RIGHT(CONCAT(worker_ids, %(worker)s, '\n'), 4000),
    started_at = COALESCE(started_at, %(now)s),
    last_attempted_at = %(now)s
WHERE status = 'pending' AND id IN %(ids)s
"""

CLAIMED = f"""
SELECT {_COLUMNS}, claims, last_attempted_at FROM leasequeue_job
WHERE status = 'running' AND processing_token = %(token)s
"""

# INTERVAL() finds a row's place among the sorted ids by binary search. A CASE or a JSON object
# would be read whole for each row.
_HELD = """
    id IN %(ids)s AND processing_token = ELT(INTERVAL(id, {firsts}), {tokens})
    AND status = 'running' AND NOT rerun
    AND processing_until > UTC_TIMESTAMP(6) + INTERVAL %(buffer)s SECOND
"""
LOCK_HELD = f"""
SELECT id FROM leasequeue_job FORCE INDEX (PRIMARY) WHERE {_HELD}
ORDER BY id FOR UPDATE SKIP LOCKED
"""
SETTLE = f"""
UPDATE leasequeue_job FORCE INDEX (PRIMARY) SET
    status = 'succeeded',
    attempts = attempts + 1,
    result = ELT(INTERVAL(id, {{ids}}), {{results}}),
    finished_at = UTC_TIMESTAMP(6),
    run_started_at = last_attempted_at
        + INTERVAL ELT(INTERVAL(id, {{ids}}), {{delays}}) MICROSECOND,
    run_seconds = ELT(INTERVAL(id, {{ids}}), {{lengths}}) / 1e6,
    last_token = processing_token,
    processing_token = NULL,
    processing_until = NULL
WHERE {_HELD}
"""
