"""Insert the rows of new jobs, and in the same transaction what goes with them.

That is the groups that they wait for, and the checks of their expiry.
"""

from __future__ import annotations

import json
import secrets
from collections.abc import Iterator
from contextlib import contextmanager
from functools import lru_cache, partial
from operator import add
from typing import TYPE_CHECKING, Any
from uuid import uuid4

from django.db import IntegrityError, transaction
from django.db.models import F, QuerySet

from django_leasequeue import db
from django_leasequeue.jobs import expiry
from django_leasequeue.jobs.supersede import supersede
from django_leasequeue.states import Blocked
from django_leasequeue.tasks import serialization
from django_leasequeue.tasks.job_spec import PreparedJob
from django_leasequeue.tasks.series import Series

if TYPE_CHECKING:
    from django_leasequeue.models import GroupWait, Job

# Rows and bytes of arguments for one INSERT. 4 MiB is a quarter of the smallest default
# max_allowed_packet in use (MariaDB's 16 MiB), and escaping at most doubles a text.
ROWS = 1000
BYTES = 4 * 1024 * 1024
# Rows of waits for groups in one INSERT.
_WAITS = 500
# Columns whose values are JSON text already.
TEXTS = ("args", "kwargs")
_NOW = db.DatabaseNow()
# Cached, so that jobs with one delay share an expression, which is cheap to recognise.
_now = lru_cache(db.DatabaseNow)


def insert(
    rows: QuerySet[Job], prepared: PreparedJob, seconds: float | None = None
) -> Job:
    """Insert one job and return it.

    `seconds`: how long it may wait for a rival of its dedup id, in autocommit mode.
    """
    columns = _columns(_new_nonce(), prepared)
    if seconds is not None:
        columns["created_at"] = db.BoundedNow(seconds)
    with _explained(rows):
        columns |= db.insert_row(rows, columns, TEXTS)
    return _job(rows, prepared, columns)


def insert_new(rows: QuerySet[Job], batch: list[PreparedJob]) -> list[Job]:
    """Insert jobs with all that belongs to them except their dependencies; return them."""
    jobs = insert_many(rows, batch)
    store_group_waits(rows, batch, jobs)
    store_expiries(rows, batch, jobs)
    supersede(rows, batch, jobs)
    return jobs


def insert_many(rows: QuerySet[Job], batch: list[PreparedJob]) -> list[Job]:
    """Insert jobs, in the transaction at hand, and return them with their ids.

    Ids ascend in the order of `batch`. Dedup ids are taken in sorted order, so that two
    batches with the same ones never deadlock.
    """
    keyed = [index for index, prepared in enumerate(batch) if prepared.key is not None]
    ordered = sorted(keyed, key=lambda index: batch[index].key or ())
    with _explained(rows):
        # Without row locks, as on SQLite, one transaction writes at a time.
        if ordered == keyed or not db.has_row_locks(rows):
            return _insert_in_chunks(rows, batch)
        new = list(map(partial(_columns, _new_nonce()), batch))
        if db.can_update_in_order(rows):
            _insert_then_give_ids(rows, batch, new, [new[index] for index in ordered])
        else:
            ids = db.reserve_ids(rows, len(new)) or _reserve_by_insert(rows, batch, new)
            for columns, pk in zip(new, ids, strict=True):
                columns["id"] = pk
            unkeyed = sorted(set(range(len(new))).difference(keyed))
            order = [*ordered, *unkeyed]
            _insert_in_order(
                rows,
                [batch[index] for index in order],
                [new[index] for index in order],
            )
    return [_job(rows, *pair) for pair in zip(batch, new, strict=True)]


def insert_series(rows: QuerySet[Job], series: Series) -> list[Job]:
    """Insert the jobs of a series, all or none, and return them with their ids."""
    shared = _columns(_new_nonce(), series.first)
    sizes = list(map(add, map(len, series.args), map(len, series.kwargs)))
    jobs: list[Job] = []
    with _explained(rows), db.write_transaction(rows):
        for start, end in _chunks(sizes):
            texts = {"args": series.args[start:end], "kwargs": series.kwargs[start:end]}
            jobs += _insert_alike(rows, shared, texts)
    return jobs


def _insert_alike(
    rows: QuerySet[Job], columns: dict[str, Any], texts: dict[str, list[str]]
) -> list[Job]:
    """Insert jobs that have the same `columns`, and each its own `texts`; return them."""
    count, mark = len(texts["args"]), _mark(rows)
    shared = columns | mark
    new = {name: [value] * count for name, value in shared.items()} | texts
    ids = db.insert_columns(rows, new, TEXTS) or _marked_ids(rows, mark, count)
    own = {name: serialization.load_each(texts[name]) for name in texts}
    if "limits" in shared:  # Each instance gets its own list.
        own["limits"] = serialization.load_each([json.dumps(shared["limits"])] * count)
    return db.inserted_alike(rows, shared, own | {"id": ids})


def _insert_in_chunks(rows: QuerySet[Job], batch: list[PreparedJob]) -> list[Job]:
    jobs = []
    for start, end in _chunks([prepared.size for prepared in batch]):
        some = batch[start:end]
        new = list(map(partial(_columns, _new_nonce()), some))
        _insert_chunk(rows, new)
        jobs += [_job(rows, *pair) for pair in zip(some, new, strict=True)]
    return jobs


def _insert_in_order(
    rows: QuerySet[Job], batch: list[PreparedJob], new: list[dict[str, Any]]
) -> None:
    for start, end in _chunks([prepared.size for prepared in batch]):
        _insert_chunk(rows, new[start:end])


def _reserve_by_insert(
    rows: QuerySet[Job], batch: list[PreparedJob], new: list[dict[str, Any]]
) -> list[int]:
    """Return unused ids for these jobs, by inserting them without dedup ids and rolling back.

    For a role that may not call NEXTVAL(). A sequence never gives out an id again after a rollback.
    """
    drafts: list[dict[str, Any]] = [columns | {"dedup_id": None} for columns in new]
    with transaction.atomic(using=rows.db):
        _insert_in_order(rows, batch, drafts)
        transaction.set_rollback(True, using=rows.db)
    return [draft["id"] for draft in drafts]


def _insert_then_give_ids(
    rows: QuerySet[Job],
    batch: list[PreparedJob],
    new: list[dict[str, Any]],
    ordered: list[dict[str, Any]],
) -> None:
    """Insert jobs without their dedup ids, then write these in the order of `ordered`."""
    for columns in ordered:
        columns |= {"dedup_id": None, "released_dedup_id": columns["dedup_id"]}
    _insert_in_order(rows, batch, new)
    for start in range(0, len(ordered), ROWS):
        some = ordered[start : start + ROWS]
        db.update_in_order(
            rows,
            [columns["id"] for columns in some],
            ["queue", "released_dedup_id"],
            dedup_id=F("released_dedup_id"),
            released_dedup_id=None,
        )
    for columns in ordered:
        columns |= {"dedup_id": columns.pop("released_dedup_id")}


def _chunks(sizes: list[int]) -> Iterator[tuple[int, int]]:
    """Yield (start, end) of the parts of a batch that fit one INSERT each, by its jobs' sizes."""
    start = total = 0
    for end, size in enumerate(sizes):
        if end > start and (end - start == ROWS or total + size > BYTES):
            yield start, end
            start, total = end, 0
        total += size
    yield start, len(sizes)


def _insert_chunk(rows: QuerySet[Job], new: list[dict[str, Any]]) -> None:
    if mark := _mark(rows):
        for columns in new:
            columns |= mark
    ids = db.insert_rows(rows, new, TEXTS)
    if ids is None:
        ids = _marked_ids(rows, mark, len(new))
    for columns, pk in zip(new, ids, strict=True):
        columns["id"] = pk


def _mark(rows: QuerySet[Job]) -> dict[str, Any]:
    """Return a column by which new rows are found, where an INSERT does not return their ids.

    The ids can't be computed: they may be any distance apart (auto_increment_increment).
    """
    return {} if db.bulk_insert_returns_ids(rows) else {"last_token": uuid4()}


def _marked_ids(rows: QuerySet[Job], mark: dict[str, Any], count: int) -> list[int]:
    """Return the ids of the last INSERT. InnoDB numbers its rows in their order."""
    marked = rows.filter(pk__gte=db.first_inserted_id(rows), **mark)
    return list(marked.order_by("pk").values_list("pk", flat=True)[:count])


def _new_nonce() -> int:
    # Not from `random`, which a project may seed. 53 bits survive JSON in any language.
    return secrets.randbits(53)


def _columns(nonce: int, prepared: PreparedJob) -> dict[str, Any]:
    """Return a job's row by column, without columns that have their default."""
    values, texts, dedup = prepared.values, prepared.texts, prepared.dedup
    columns = {
        **{name: value for name, value in values.items() if value is not None},
        "args": texts["args"],
        "run_at": prepared.run_at or (_now(prepared.delay) if prepared.delay else _NOW),
        "created_at": _NOW,
        "nonce": nonce,
    }
    if values["kwargs"]:
        columns["kwargs"] = texts["kwargs"]
    else:
        del columns["kwargs"]
    if dedup is not None:
        columns["dedup_id"], columns["dedup_hold"] = dedup.id, dedup.hold
        if dedup.ttl is not None:
            columns["dedup_ttl"] = dedup.window
            columns["dedup_until"] = _now(dedup.window)
    if values["limits"]:
        columns["limits"] = prepared.limits
        columns["blocked"] = Blocked.NO_BUT_LIMITED.value
    if prepared.made_by is not None:
        columns |= prepared.made_by
    if prepared.after_group is not None:
        columns["blocked"] = (
            Blocked.LIMITED_AWAITS_GROUP if values["limits"] else Blocked.AWAITS_GROUP
        ).value
    if prepared.follows is not None:
        columns["blocked"] = Blocked.AWAITS_JOBS.value
    if prepared.dispatched_by is not None:
        columns["dispatched_by"] = prepared.dispatched_by
    if prepared.timeout is not None:
        columns["timeout"] = prepared.timeout
    if prepared.expires is not None:
        columns["expires_at"] = prepared.expires_at
    if prepared.trace_context is not None:
        columns["trace_context"] = prepared.trace_context
    return columns


def _job(rows: QuerySet[Job], prepared: PreparedJob, columns: dict[str, Any]) -> Job:
    """Return the job of a row that was inserted.

    Columns that the database computed are deferred: they are read when they are first used,
    so that a dispatch costs no second statement.
    """
    decoded = {name: prepared.values[name] for name in TEXTS}
    return db.inserted(rows, columns | decoded)


@contextmanager
def _explained(rows: QuerySet[Job]) -> Iterator[None]:
    """Add to the error of a clash of job ids how to repair their sequence."""
    try:
        yield
    except IntegrityError as error:
        if db.is_sequence_behind(error, rows.model):
            error.add_note(
                "The job id sequence is behind the ids in the table, which can happen after a "
                "restore. 'manage.py sqlsequencereset leasequeue' prints the SQL that fixes it."
            )
        raise


# What new jobs wait for: written in the transaction that makes them


def store_group_waits(
    rows: QuerySet[Job], batch: list[PreparedJob], jobs: list[Job]
) -> None:
    """Store which groups have to be done before these new jobs start, if any."""
    groups = [
        (job.pk, prepared.after_group)
        for prepared, job in zip(batch, jobs, strict=True)
    ]
    waiting = [(pk, group) for pk, group in groups if group is not None]
    if waiting:
        model: type[GroupWait] = db.get_sibling_model(rows.model, "GroupWait")
        model._base_manager.using(rows.db).bulk_create(
            [model(job_id=pk, group=group) for pk, group in waiting], batch_size=_WAITS
        )


def store_expiries(
    rows: QuerySet[Job], batch: list[PreparedJob], jobs: list[Job]
) -> None:
    """Store when workers are to check whether these new jobs have expired, if any can."""
    pairs = zip(batch, jobs, strict=True)
    if times := {
        job.pk: prepared.expires
        for prepared, job in pairs
        if prepared.expires is not None
    }:
        expiry.plan_checks(rows, times)
