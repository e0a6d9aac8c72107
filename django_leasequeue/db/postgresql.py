"""The statements that each job needs, as PostgreSQL takes them: see `statements`.

Results have types that stay when a migration alters a column's, or fail once: a statement that a
session has prepared must go on returning the same.
"""

_NOT_EXPIRED = """
    (expires_at IS NULL OR started_at IS NOT NULL OR expires_at > STATEMENT_TIMESTAMP())
"""

# The row that has a dedup id, whether its dedup window lasts, and whether it has expired.
# {columns}: those of a Job.
FIND_HOLDER = """
SELECT {columns}, dedup_until > STATEMENT_TIMESTAMP(),
    started_at IS NULL AND expires_at <= COALESCE(finished_at, STATEMENT_TIMESTAMP())
FROM leasequeue_job
WHERE queue = %(queue)s AND dedup_id = %(dedup_id)s
"""

COUNT_SKIPPED = """
UPDATE leasequeue_job
SET suppressed = suppressed + 1, last_suppressed_at = STATEMENT_TIMESTAMP()
WHERE id = (SELECT id FROM leasequeue_job WHERE id = %(id)s FOR UPDATE SKIP LOCKED)
"""

# Seconds until the job expires; NULL if it has started before this claim.
_EXPIRES_IN = """
    CASE WHEN started_at IS NULL OR (status = 'running' AND started_at = last_attempted_at)
    THEN DATE_PART('epoch', expires_at - STATEMENT_TIMESTAMP()) END
"""
# The columns of a ClaimedRow but for the last two, which the claim changes. Times come as numbers
# or text, since Django has the driver make each datetime in Python.
_COLUMNS = f"""
    priority, DATE_PART('epoch', run_at), concurrency_limit, limits, timeout, {_EXPIRES_IN},
    DATE_PART('epoch', unblocked_at), trace_context, nonce,
    CASE WHEN nonce IS NULL THEN DATE_PART('epoch', created_at) END, id, queue, task, args, kwargs,
    meta, errors, attempts, max_attempts, recoveries, lost_alone, round, concurrency_key
"""


def _of_limited(sql: str) -> str:
    """Return the same statement for limited jobs, which have their own index."""
    return sql.replace("AND blocked = 0", "AND blocked = 4 AND limits IS NOT NULL")


# Each step asks the index for the head of the next lane: the cost is that of the lanes, not
# of their rows ("loose index scan"). The full order makes the claim index the only cheap way:
# by the queue alone the planner may take the dedup index and wade through finished rows.
_ALL_HEADS = """
    (SELECT suspect, queue, priority, run_at FROM leasequeue_job
     WHERE status = 'pending' AND blocked = 0
     ORDER BY suspect, queue, priority, run_at, id LIMIT 1)
    UNION ALL
    SELECT head.* FROM lanes CROSS JOIN LATERAL (
        SELECT suspect, queue, priority, run_at FROM leasequeue_job
        WHERE status = 'pending' AND blocked = 0
            AND (suspect, queue, priority) > (lanes.suspect, lanes.queue, lanes.priority)
        ORDER BY suspect, queue, priority, run_at, id LIMIT 1) head
"""
# For some queues alone: begin at the head of each, and never go on to another queue. The subquery
# hides their number from the planner, which would else plan the statement anew each time.
_HEADS_OF_QUEUES = """
    SELECT head.* FROM (VALUES (0), (1)) kinds(suspect)
    CROSS JOIN UNNEST((SELECT %(queues)s::text[])) wanted(queue) CROSS JOIN LATERAL (
        SELECT suspect, queue, priority, run_at FROM leasequeue_job
        WHERE status = 'pending' AND blocked = 0
            AND suspect = kinds.suspect AND queue = wanted.queue
        ORDER BY suspect, queue, priority, run_at, id LIMIT 1) head
    UNION ALL
    SELECT head.* FROM lanes CROSS JOIN LATERAL (
        SELECT suspect, queue, priority, run_at FROM leasequeue_job
        WHERE status = 'pending' AND blocked = 0
            AND suspect = lanes.suspect AND queue = lanes.queue AND priority > lanes.priority
        ORDER BY suspect, queue, priority, run_at, id LIMIT 1) head
"""
# Whether a job has a key is asked in the order of its index, which is then the only cheap way.
# Paused queues are no join: PostgreSQL might sort for one.
_LANES = """
WITH RECURSIVE lanes(suspect, queue, priority, run_at) AS ({heads})
SELECT queue::text, priority::int4,
    EXTRACT(EPOCH FROM run_at - STATEMENT_TIMESTAMP())::float8, suspect::int4,
    ((SELECT concurrency_key FROM leasequeue_job
      WHERE blocked = 0 AND status = 'pending' AND concurrency_key IS NOT NULL
      ORDER BY blocked, concurrency_key, id LIMIT 1) IS NOT NULL)::int4
FROM lanes
WHERE queue NOT IN (SELECT name FROM leasequeue_queue WHERE paused_at IS NOT NULL)
"""
_LIMITS = """
UNION ALL
SELECT NULL,
    (SELECT blocked FROM leasequeue_job WHERE status = 'pending' AND limits IS NOT NULL
     ORDER BY blocked, suspect, queue, priority, run_at, id LIMIT 1),
    DATE_PART('epoch', (SELECT MIN(wake_at) FROM leasequeue_waitingline) - STATEMENT_TIMESTAMP()),
    0, 0
"""
LANES = _LANES.format(heads=_ALL_HEADS) + _LIMITS
LANES_OF_QUEUES = _LANES.format(heads=_HEADS_OF_QUEUES) + _LIMITS
ALL_LANES, ALL_LANES_OF_QUEUES = (
    f"SELECT a.*, 0 FROM ({sql}) a UNION ALL SELECT b.*, 1 FROM ({_of_limited(sql)}) b"
    for sql in (_LANES.format(heads=_ALL_HEADS), _LANES.format(heads=_HEADS_OF_QUEUES))
)

_START = """
    status = 'running',
    processing_token = %(token)s,
    processing_until = STATEMENT_TIMESTAMP() + %(lease)s * INTERVAL '1 second',
    claims = claims + 1,
    worker = %(worker)s::text,
    worker_ids = RIGHT(worker_ids || %(worker)s::text || CHR(10), 4000),
    started_at = COALESCE(started_at, {now}),
    last_attempted_at = {now}
"""

# An array is certain to be evaluated once, whatever way is then taken to the rows.
CLAIM = f"""
UPDATE leasequeue_job SET {_START.format(now="STATEMENT_TIMESTAMP()")}
WHERE status = 'pending' AND id = ANY(ARRAY(
    SELECT id FROM leasequeue_job
    WHERE status = 'pending' AND blocked = 0 AND suspect = %(suspect)s AND queue = %(queue)s
        AND priority = %(priority)s AND run_at <= STATEMENT_TIMESTAMP()
        AND concurrency_key IS NULL
        AND {_NOT_EXPIRED}
    ORDER BY run_at, id LIMIT %(limit)s FOR UPDATE SKIP LOCKED))
RETURNING {_COLUMNS}, claims, last_attempted_at::text
"""

LOCK_DUE = f"""
SELECT {_COLUMNS}, claims + 1, STATEMENT_TIMESTAMP()::text FROM leasequeue_job
WHERE status = 'pending' AND blocked = 0 AND suspect = %(suspect)s AND queue = %(queue)s
    AND priority = %(priority)s AND run_at <= STATEMENT_TIMESTAMP()
    AND id <> ALL(%(unwritable)s::bigint[])
    AND {_NOT_EXPIRED}
ORDER BY run_at, id LIMIT %(limit)s FOR UPDATE SKIP LOCKED
"""
LOCK_DUE_LIMITED = _of_limited(LOCK_DUE)

LOCK_ONE = f"""
SELECT {_COLUMNS}, claims + 1, STATEMENT_TIMESTAMP()::text FROM leasequeue_job
WHERE id = %(id)s AND status = 'pending' AND blocked IN (0, 1, 4, 5)
    AND {_NOT_EXPIRED}
    AND (%(even_if_not_due)s OR run_at <= STATEMENT_TIMESTAMP())
FOR UPDATE SKIP LOCKED
"""

START_LOCKED = f"""
UPDATE leasequeue_job SET blocked = CASE WHEN limits IS NULL THEN 0 ELSE 4 END,
    {_START.format(now="%(now)s::timestamptz")}
WHERE status = 'pending' AND id = ANY(%(ids)s::bigint[])
"""

CLAIMED = f"""
SELECT {_COLUMNS}, claims, last_attempted_at::text FROM leasequeue_job
WHERE status = 'running' AND processing_token = %(token)s
"""

# An update can't pass over locked rows, a read can. WIDTH_BUCKET finds a row's place among the
# sorted ids by binary search.
SETTLE = """
UPDATE leasequeue_job SET
    status = 'succeeded',
    attempts = attempts + 1,
    result = COALESCE(%(result)s::text, %(results)s::jsonb ->> id::text),
    finished_at = STATEMENT_TIMESTAMP(),
    run_started_at = last_attempted_at
        + (%(delays)s::float8[])[WIDTH_BUCKET(id, %(ids)s::bigint[])] * INTERVAL '1 microsecond',
    run_seconds = (%(lengths)s::float8[])[WIDTH_BUCKET(id, %(ids)s::bigint[])] / 1000000,
    last_token = processing_token,
    processing_token = NULL,
    processing_until = NULL
WHERE id = ANY(ARRAY(
    SELECT id FROM leasequeue_job
    WHERE id = ANY(%(ids)s::bigint[])
        AND processing_token = (%(tokens)s::uuid[])[WIDTH_BUCKET(id, %(firsts)s::bigint[])]
        AND status = 'running' AND NOT rerun
        AND processing_until > STATEMENT_TIMESTAMP() + %(buffer)s * INTERVAL '1 second'
    FOR UPDATE SKIP LOCKED))
RETURNING id
"""
