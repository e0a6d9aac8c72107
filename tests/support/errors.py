"""Build stored errors, and jobs that have failed with them."""

from datetime import UTC, datetime, timedelta

from django_leasequeue.db import DatabaseNow
from django_leasequeue.jobs.errors.error_filter import StoredError
from tests.support.factories import JobFactory

TASK = "shop.tasks.charge"


def build_traceback(*frames, last_line="builtins.KeyError: 'currency'"):
    """Return the text of a traceback with these (path, line, function) frames."""
    lines = [
        f'  File "{path}", line {line}, in {function}\n    pass\n'
        for path, line, function in frames
    ]
    return f"Traceback (most recent call last):\n{''.join(lines)}{last_line}\n"


def build_error(
    name="builtins.KeyError", message="'currency'", *, function="total", ago=0, **extra
):
    """Return an entry of `Job.errors` for an error in `function`, `ago` seconds ago."""
    frames = [("/srv/shop/tasks.py", 7, "charge"), ("/srv/shop/prices.py", 3, function)]
    return {
        "exception_class": name,
        "message": message,
        "traceback": build_traceback(*frames, last_line=f"{name}: {message}"),
        "attempt": 1,
        "at": (datetime.now(UTC) - timedelta(seconds=ago)).isoformat(),
        "worker": "another worker",
        **extra,
    }


def create_failed(*errors, ago=1, task=TASK, **values):
    """Create a job that failed `ago` seconds ago with the last of the errors."""
    errors = list(errors) or [build_error(ago=ago)]
    return JobFactory(
        failed=True, task=task, errors=errors, finished_at=DatabaseNow(-ago), **values
    )


def create_waiting(*errors, task=TASK, **values):
    """Create a job that waits for a retry after the last of the errors."""
    values = {"scheduled": True, "attempts": 1, "claims": 1, "max_attempts": 3} | values
    return JobFactory(task=task, errors=list(errors) or [build_error()], **values)


def get_cause_id(job):
    return StoredError.from_entry(job.task, job.errors[-1]).cause_id
