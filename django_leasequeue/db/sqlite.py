"""The statements that each job needs, as SQLite takes them: see `statements`.

SQLite has usually counted nothing by which to choose an index, so each is named. NOT INDEXED
leaves the way by primary key. Lists are JSON.

Python's driver gives up the GIL for each row and each value that it reads, while the statement
keeps the write lock. So claims and settles of many jobs have forms that return fewer of them.
"""

# Seconds until the job expires; NULL if it has started before this claim.
_EXPIRES_IN = """
    CASE WHEN started_at IS NULL OR (status = 'running' AND started_at = last_attempted_at)
    THEN (JULIANDAY(expires_at) - JULIANDAY('now')) * 86400.0 END
"""
# The columns of a ClaimedRow but for the last two, which the claim changes.
_COLUMNS = f"""
    priority, run_at, concurrency_limit, limits, timeout, {_EXPIRES_IN},
    unblocked_at, trace_context, nonce, CASE WHEN nonce IS NULL THEN created_at END,
    id, queue, task, args, kwargs,
    meta, errors, attempts, max_attempts, recoveries, lost_alone, round, concurrency_key
"""
# SQLite counts milliseconds; the zeros keep all stored texts of one length, so that they compare
# as the times do.
_NOW = "STRFTIME('%%Y-%%m-%%d %%H:%%M:%%f000', 'now')"

_NOT_EXPIRED = f"(expires_at IS NULL OR started_at IS NOT NULL OR expires_at > {_NOW})"

# The row that has a dedup id, whether its dedup window lasts, and whether it has expired.
# {columns}: those of a Job.
FIND_HOLDER = f"""
SELECT {{columns}}, dedup_until > {_NOW},
    started_at IS NULL AND expires_at <= COALESCE(finished_at, {_NOW})
FROM leasequeue_job
WHERE queue = %(queue)s AND dedup_id = %(dedup_id)s
"""

COUNT_SKIPPED = f"""
UPDATE leasequeue_job SET suppressed = suppressed + 1, last_suppressed_at = {_NOW}
WHERE id = %(id)s
"""


def _of_limited(sql: str) -> str:
    """Return the same statement for limited jobs, which have their own index."""
    sql = sql.replace("leasequeue_claim", "leasequeue_limited")
    return sql.replace("AND blocked = 0", "AND blocked = 4 AND limits IS NOT NULL")


# There is no LATERAL, and an index is sought by one bound at a time: the next larger queue, then
# the next smaller priority. The cost is that of the lanes, not of their rows.
_ALL_QUEUES = """
    SELECT k.suspect, (SELECT MIN(queue) FROM leasequeue_job INDEXED BY leasequeue_claim
        WHERE status = 'pending' AND blocked = 0 AND suspect = k.suspect)
    FROM kinds k
    UNION ALL
    SELECT q.suspect, (SELECT MIN(queue) FROM leasequeue_job INDEXED BY leasequeue_claim
        WHERE status = 'pending' AND blocked = 0 AND suspect = q.suspect AND queue > q.queue)
    FROM queues q WHERE q.queue IS NOT NULL
"""
_SOME_QUEUES = "SELECT suspect, value FROM kinds, JSON_EACH(%(queues)s)"
# There is no time in the last half of 9999's last millisecond, nor in what is no time at all: they
# count as the end of the calendar, since NULL would stop the claims of all other jobs.
_LANES = """
WITH RECURSIVE kinds(suspect) AS (VALUES (0), (1)), queues(suspect, queue) AS ({queues}),
lanes(suspect, queue, priority) AS (
    SELECT q.suspect, q.queue,
        (SELECT MAX(priority) FROM leasequeue_job INDEXED BY leasequeue_claim
         WHERE status = 'pending' AND blocked = 0 AND suspect = q.suspect AND queue = q.queue)
    FROM queues q WHERE q.queue IS NOT NULL
    UNION ALL
    SELECT l.suspect, l.queue,
        (SELECT MAX(priority) FROM leasequeue_job INDEXED BY leasequeue_claim
         WHERE status = 'pending' AND blocked = 0 AND suspect = l.suspect AND queue = l.queue
             AND priority < l.priority)
    FROM lanes l WHERE l.priority IS NOT NULL
), heads(suspect, queue, priority, run_at) AS MATERIALIZED (
    SELECT l.suspect, l.queue, l.priority,
        (SELECT MIN(run_at) FROM leasequeue_job INDEXED BY leasequeue_claim
         WHERE status = 'pending' AND blocked = 0 AND suspect = l.suspect AND queue = l.queue
             AND priority = l.priority)
    FROM lanes l WHERE l.priority IS NOT NULL
)
SELECT queue, priority,
    (COALESCE(JULIANDAY(run_at), 5373484.5) - JULIANDAY('now')) * 86400.0, suspect,
    (SELECT concurrency_key FROM leasequeue_job INDEXED BY leasequeue_keyed
     WHERE blocked = 0 AND status = 'pending' AND concurrency_key IS NOT NULL
     ORDER BY blocked, concurrency_key, id LIMIT 1) IS NOT NULL
FROM heads WHERE run_at IS NOT NULL
    AND queue NOT IN (SELECT name FROM leasequeue_queue WHERE paused_at IS NOT NULL)
"""
_LIMITS = """
UNION ALL
SELECT NULL,
    (SELECT MIN(blocked) FROM leasequeue_job INDEXED BY leasequeue_limited
     WHERE status = 'pending' AND limits IS NOT NULL),
    (JULIANDAY((SELECT MIN(wake_at) FROM leasequeue_waitingline)) - JULIANDAY('now')) * 86400.0,
    0, 0
"""
LANES = _LANES.format(queues=_ALL_QUEUES) + _LIMITS
LANES_OF_QUEUES = _LANES.format(queues=_SOME_QUEUES) + _LIMITS
# SQLite evaluates 'now' again between the rows that it returns, so lanes that are fetched later
# would seem older. ORDER BY makes SQLite compute all rows first, which a MATERIALIZED CTE only
# does from version 3.39 on.
ALL_LANES, ALL_LANES_OF_QUEUES = (
    f"SELECT * FROM (SELECT a.*, 0 FROM ({sql}) a "
    f"UNION ALL SELECT b.*, 1 FROM ({_of_limited(sql)}) b) ORDER BY 3"
    for sql in (_LANES.format(queues=_ALL_QUEUES), _LANES.format(queues=_SOME_QUEUES))
)

_START = """
    status = 'running',
    processing_token = %(token)s,
    processing_until =
        STRFTIME('%%Y-%%m-%%d %%H:%%M:%%f000', 'now', %(lease)s || ' seconds'),
    claims = claims + 1,
    worker = %(worker)s,
    worker_ids = SUBSTR(worker_ids || %(worker)s || CHAR(10), -4000),
    started_at = COALESCE(started_at, {now}),
    last_attempted_at = {now}
"""

CLAIM = f"""
UPDATE leasequeue_job NOT INDEXED SET {_START.format(now=_NOW)}
WHERE status = 'pending' AND id IN (
    SELECT id FROM leasequeue_job INDEXED BY leasequeue_claim
    WHERE status = 'pending' AND blocked = 0 AND suspect = %(suspect)s AND queue = %(queue)s
        AND priority = %(priority)s AND run_at <= {_NOW} AND concurrency_key IS NULL
        AND {_NOT_EXPIRED}
    ORDER BY run_at, id LIMIT %(limit)s)
RETURNING {_COLUMNS}, claims, last_attempted_at
"""
CLAIM_AS_JSON = CLAIM.replace("RETURNING", "RETURNING JSON_ARRAY(") + ")"

# The transaction has the write lock by then.
LOCK_DUE = f"""
SELECT {_COLUMNS}, claims + 1, {_NOW} FROM leasequeue_job INDEXED BY leasequeue_claim
WHERE status = 'pending' AND blocked = 0 AND suspect = %(suspect)s AND queue = %(queue)s
    AND priority = %(priority)s AND run_at <= {_NOW}
    AND id NOT IN (SELECT value FROM JSON_EACH(%(unwritable)s))
    AND {_NOT_EXPIRED}
ORDER BY run_at, id LIMIT %(limit)s
"""
LOCK_DUE_LIMITED = _of_limited(LOCK_DUE)

LOCK_ONE = f"""
SELECT {_COLUMNS}, claims + 1, {_NOW} FROM leasequeue_job NOT INDEXED
WHERE id = %(id)s AND status = 'pending' AND blocked IN (0, 1, 4, 5)
    AND {_NOT_EXPIRED}
    AND (%(even_if_not_due)s OR run_at <= {_NOW})
"""

START_LOCKED = f"""
UPDATE leasequeue_job NOT INDEXED SET blocked = CASE WHEN limits IS NULL THEN 0 ELSE 4 END,
    {_START.format(now="%(now)s")}
WHERE status = 'pending' AND id IN (SELECT value FROM JSON_EACH(%(ids)s))
"""

CLAIMED = f"""
SELECT {_COLUMNS}, claims, last_attempted_at FROM leasequeue_job
WHERE status = 'running' AND processing_token = %(token)s
"""

# In a transaction that keeps all others out, the token alone is the guard. `runs`: by job id,
# [token, microseconds from the claim to the run's start, microseconds that the run took].
SETTLE_WITHOUT_IDS = f"""
UPDATE leasequeue_job NOT INDEXED SET
    status = 'succeeded',
    attempts = attempts + 1,
    result = COALESCE(%(result)s, JSON_EXTRACT(%(results)s, '$."' || id || '"')),
    finished_at = {_NOW},
    run_started_at = STRFTIME('%%Y-%%m-%%d %%H:%%M:%%f000',
        JULIANDAY(last_attempted_at) + JSON_EXTRACT(run, '$[1]') / 1000 / 864e5),
    run_seconds = JSON_EXTRACT(run, '$[2]') / 1e6,
    last_token = processing_token,
    processing_token = NULL,
    processing_until = NULL
FROM (SELECT CAST(key AS INTEGER) AS job, value AS run FROM JSON_EACH(%(runs)s))
WHERE id = job AND processing_token = JSON_EXTRACT(run, '$[0]')
    AND status = 'running' AND NOT rerun
    AND (%(token_only)s OR processing_until >
        STRFTIME('%%Y-%%m-%%d %%H:%%M:%%f000', 'now', %(buffer)s || ' seconds'))
"""
SETTLE = f"{SETTLE_WITHOUT_IDS}RETURNING id"
