"""Keep a user from ending a pause or replacing an override that the page didn't show.

A form's field "states" has a fingerprint for each queue, schedule or key that it shows.
jobs/actions/shown_states.py does the same for jobs.
"""

from collections.abc import Callable, Iterable, Mapping
from hashlib import blake2b
from typing import Any

from django.contrib import admin, messages
from django.http import HttpRequest
from django.utils.translation import gettext as _

from django_leasequeue import db
from django_leasequeue.admin.base import get_job_table
from django_leasequeue.limits.queue_pauses import RETRY_SECONDS

PAUSE_COLUMNS = ("paused_at", "paused_until", "paused_by", "reason")


def get_fingerprint(rows: Iterable[Any], columns: Iterable[str]) -> str:
    """Return a short hash of the rows that have a pause or an override, or "" for no rows."""
    state = sorted([str(getattr(row, name)) for name in columns] for row in rows)
    return _hash(state) if state else ""


def format_states(fingerprints: Mapping[Any, str]) -> str:
    """Return the value of the field "states" for these fingerprints by primary key or key."""
    return ".".join(f"{_hash(key)}-{value}" for key, value in fingerprints.items())


def change_as_shown(
    model_admin: admin.ModelAdmin[Any],
    request: HttpRequest,
    name: str,
    lock: Callable[[], str],
    change: Callable[[], Any],
    *,
    pk: int | None = None,
    only_ends: bool = True,
) -> bool | None:
    """Return whether `change` did anything, or warn and return None if the page is outdated.

    `lock` locks the rows and returns their fingerprint. Pass `pk` if the name can change.
    `only_ends` means that there is nothing to do without a pause or an override.
    """
    _before, is_shown, after = request.POST.get("states", "").partition(
        f"{_hash(pk or name)}-"
    )
    if not is_shown:
        return bool(change())
    jobs, shown = get_job_table(), after.partition(".")[0]

    def attempt() -> bool | None:
        with db.write_transaction(jobs):
            if not (current := lock()) and only_ends:
                return False
            return bool(change()) if current == shown else None

    is_changed = db.retry_transient(jobs.db, RETRY_SECONDS, attempt)
    if is_changed is None:
        text = _(
            "“%(name)s” was not changed, since it is no longer as the page showed it; "
            "check it and try again."
        )
        model_admin.message_user(request, text % {"name": name}, messages.WARNING)
    return is_changed


def _hash(value: object) -> str:
    return blake2b(ascii(value).encode(), digest_size=6).hexdigest()
