"""Reject writes to the job and step tables that would succeed after the lease was lost.

The guard is active in every worker process that the tests start (see tests/apps.py) and
inside `require_lease_token()`. An UPDATE or DELETE of jobs must filter on the lease
token or exclude running jobs. Any write to steps, including an INSERT, must filter on
the token or delete only steps whose job no longer exists. Other writes could change a
job that another worker has since claimed. Only job.signal() is exempt, since a task
may call it for any job.
"""

import contextlib
import os
import re
import sys
import traceback

from django.db import connections
from django.db.backends.signals import connection_created

JOB_TABLE, STEP_TABLE = "leasequeue_job", "leasequeue_step"
# Setting this environment variable enables the guard in a process.
ENABLE_VARIABLE = "LEASEQUEUE_TEST_GUARD"
# A worker prints this before it exits because of an unguarded write. Tests must fail if
# it appears.
VIOLATION_MESSAGE = "A write without the token:"
_JOB_WRITE = re.compile(
    rf'^\s*(UPDATE|DELETE|DELETE FROM)\s+["`]?{JOB_TABLE}\b', re.IGNORECASE
)
_STEP_WRITE = re.compile(
    rf'^\s*(UPDATE|DELETE|INSERT)\b[^(]*["`]?{STEP_TABLE}\b', re.IGNORECASE
)
_WHERE_CLAUSE = re.compile(r"\bWHERE\b(.*)", re.IGNORECASE | re.DOTALL)
# Matches a filter on `status`, whose values are either placeholders or string literals.
_STATUS_FILTER = re.compile(
    r"""["`]?status["`]?\s*(=|IN)\s*\(?\s*((?:%s|'\w+')(?:\s*,\s*(?:%s|'\w+'))*)""",
    re.IGNORECASE,
)


class UnguardedWrite(AssertionError):
    """A write that would succeed even if the worker had lost its lease."""


def find_violation(sql, params):
    """Return the SQL and parameters if the statement is an unguarded write, otherwise None."""
    if _STEP_WRITE.match(sql) and not _is_guarded_step_write(sql):
        return f"{sql} {params!r}"
    if not _JOB_WRITE.match(sql):
        return None
    match = _WHERE_CLAUSE.search(sql)
    condition = match[1] if match else ""
    if "processing_token" in condition or _excludes_running_jobs(
        sql, condition, params or ()
    ):
        return None
    return f"{sql} {params!r}"


def _is_guarded_step_write(sql):
    """Return whether a write to steps filters on the token or deletes only orphaned steps."""
    match = _WHERE_CLAUSE.search(sql)
    condition = match[1] if match else ""
    if "processing_token" in condition:
        return True
    is_delete = sql.lstrip().upper().startswith("DELETE")
    return is_delete and "NOT (EXISTS(" in condition.replace(
        "NOT EXISTS(", "NOT (EXISTS("
    )


def _excludes_running_jobs(sql, condition, params):
    """Return whether the WHERE clause excludes all running jobs."""
    # On SQLite, the package takes the write lock by updating id 0, which matches no row.
    if re.fullmatch(
        r'\s*["`]?leasequeue_job["`]?\.["`]?id["`]?\s*=\s*%s\s*', condition
    ):
        return tuple(params)[-1:] == (0,)
    match = _STATUS_FILTER.search(condition)
    if not match:
        return False
    first_param = sql[: len(sql) - len(condition) + match.start(2)].count("%s")
    states = [
        str(param)
        for param in tuple(params)[first_param : first_param + match[2].count("%s")]
    ]
    return "running" not in [*states, *re.findall(r"'(\w+)'", match[2])]


def raise_on_violation(execute, sql, params, many, context):
    """Raise UnguardedWrite for an unguarded write. This is an execute wrapper."""
    violation = find_violation(str(sql), params)
    if violation:
        raise UnguardedWrite(f"{VIOLATION_MESSAGE} {violation}")
    return execute(sql, params, many, context)


@contextlib.contextmanager
def require_lease_token(using="default"):
    """Reject unguarded writes on this thread's connection for the duration of the block."""
    with connections[using].execute_wrapper(raise_on_violation):
        yield


def install():
    """Guard all new connections of this process if LEASEQUEUE_TEST_GUARD is set."""
    if ENABLE_VARIABLE in os.environ:
        connection_created.connect(_install_wrapper, weak=False)


def _install_wrapper(connection, **_):
    if _exit_on_violation not in connection.execute_wrappers:
        connection.execute_wrappers.append(_exit_on_violation)


def _is_sending_signal():
    return any(frame.name == "send_signal" for frame in traceback.extract_stack())


def _exit_on_violation(execute, sql, params, many, context):
    violation = find_violation(str(sql), params)
    if violation and not _is_sending_signal():
        # Exit instead of raising, because the worker would treat an exception as a
        # database error and retry.
        traceback.print_stack(file=sys.stderr)
        print(f"{VIOLATION_MESSAGE} {violation}", file=sys.stderr, flush=True)
        os._exit(99)
    return execute(sql, params, many, context)
