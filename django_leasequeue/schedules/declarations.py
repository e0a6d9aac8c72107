"""Synchronize the schedules that are declared in code with the Schedule table.

Any number of processes may do this concurrently, running both old and new code. Each
definition has a digest. A digest that was never seen before is new and takes effect
immediately. A digest that has since been replaced comes from older code, which must not
undo the change while newer code is live. After a rollback, once no worker has declared
the newer digest for a while, the older one takes effect again.

Similarly, a schedule is disabled once no worker's code declares it. Only workers of the
project that declared it do this, since other projects that share the database don't
know it. A schedule's runtime state (pause, last tick, counts) is preserved, even when
its task is renamed; see schedules/renames.py.

Workers confirm their declarations once a minute. With few schedules they update each
schedule's row; with many they update a single row in the Declaration table.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterator
from contextlib import suppress
from datetime import timedelta
from functools import cache
from itertools import chain
from typing import TYPE_CHECKING, Any, NamedTuple

from django.db import IntegrityError
from django.db.models import Count, F, Max, QuerySet

from django_leasequeue import db
from django_leasequeue.db import DatabaseNow
from django_leasequeue.models import Schedule, Worker
from django_leasequeue.models.schedule import (
    DECLARATION_TIMEOUT,
    Declaration,
    fingerprint,
    recently_declared_names,
)
from django_leasequeue.schedules import editing, firing, renames
from django_leasequeue.schedules.editing import CODE
from django_leasequeue.schedules.renames import COMPARED_COLUMNS, compared_values
from django_leasequeue.tasks import registry
from django_leasequeue.tasks.options import TaskOptions
from django_leasequeue.tasks.recurrence import Recurrence

if TYPE_CHECKING:
    from django_leasequeue.schedules.firing import TimedSchedule

# How often workers compare their schedules with the table, and how old `seen_at` may
# get before they update it.
DECLARE_INTERVAL_SECONDS = 60.0
SEEN_AT_REFRESH_INTERVAL = timedelta(seconds=30)
# How many previous digests to keep. Two deployments may be live side by side, but rarely three.
MAX_FORMER_DIGESTS = 20
RETRY_SECONDS = 10.0
# How many schedules are compared and stored per step. Code that declares more than this
# uses a Declaration row.
SCHEDULES_PER_STEP = 200


class _Definition(NamedTuple):
    """A schedule as declared in code. `task_name` is the name or alias to store for its task."""

    task: TaskOptions
    rule: Recurrence
    task_name: str

    @property
    def is_named_after_task(self) -> bool:
        """Whether the schedule has its task's name, and so is renamed along with it."""
        return self.rule.name == self.task.name


class Declared(NamedTuple):
    """The changes made by declare(), as lists of schedule names.

    `enabled` lists schedules that were previously disabled. `clashing` lists declared
    schedules that aren't in effect, because the admin or put() created one with the
    same name. `busy` lists schedules whose rows were locked; they are updated next
    time.
    """

    added: list[str]
    changed: list[str]
    disabled: list[str]
    enabled: list[str]
    clashing: list[str]
    busy: list[str]


def declare(using: str, *, lasting: bool = True) -> Declared:
    """Store the schedules that the imported tasks declare, and return the changes.

    `lasting` indicates that this process has run long enough to disable schedules that
    no worker declares any more. This function never waits for a lock, because a tick
    holds its schedule's row lock while signal receivers run. Database errors propagate.
    """
    declarer = Declarer(using)
    while (changes := declarer.step(lasting=lasting)) is None:
        pass
    return changes


class Declarer:
    """Performs declare() in short steps, so that a worker can create due jobs in between.

    With many schedules, it remembers when the table matched the code, and reads no
    schedules until either of them changes.
    """

    def __init__(self, using: str) -> None:
        self._rows: QuerySet[Schedule] = QuerySet(Schedule, using=using)
        self._enabled_code_rows = self._rows.filter(
            origin=CODE, enabled=True
        ).order_by()
        self._declared: dict[str, _Definition] = {}
        # The digest of each definition, by schedule name.
        self._digests: dict[str, str] = {}
        self._fingerprints = ""
        # The table's row count and latest `seen_at` when it last matched the code.
        self._synced_summary: dict[str, Any] | None = None
        # The state of the sync in progress: its remaining steps, its changes so far,
        # and whether every row has matched the code.
        self._steps: Iterator[None] | None = None
        self._changes = Declared([], [], [], [], [], [])
        self._is_in_sync = True
        # The names of rows that couldn't be renamed yet and must not be disabled.
        self._awaiting_rename: set[str] = set()

    def step(self, *, lasting: bool) -> Declared | None:
        """Run the next step. Return the changes after the last step, and None before that."""
        return db.retry_transient(self._rows.db, RETRY_SECONDS, self._step, lasting)

    def _step(self, lasting: bool) -> Declared | None:
        # Clear self._steps first, so that the sync starts over after an error.
        steps, self._steps = self._steps or self._sync(lasting), None
        try:
            next(steps)
        except StopIteration:
            changes, self._changes = self._changes, Declared([], [], [], [], [], [])
            return changes
        self._steps = steps
        return None

    def _sync(self, lasting: bool) -> Iterator[None]:
        """Update the table to match the code, yielding between steps."""
        yield from self._load_definitions()
        has_many = len(self._declared) > SCHEDULES_PER_STEP
        renews_rows = not has_many or self._has_older_workers()
        summary = None
        if has_many:
            self._renew_declaration()
            # Any change made by a declaration alters the count or the latest `seen_at`.
            summary = self._enabled_code_rows.aggregate(
                count=Count("*"), last=Max("seen_at")
            )
            if summary == self._synced_summary and not renews_rows:
                return
        self._is_in_sync, self._awaiting_rename = True, set()
        for index, names in _enumerate_batches(list(self._declared)):
            if index:
                yield
                self._renew_declaration()
            self._store(names, renews_rows)
        undeclared = [
            name
            for name, module in self._enabled_code_rows.values_list("name", "module")
            if name not in self._declared
            and name not in self._awaiting_rename
            and _is_project_module(module)
        ]
        for index, names in _enumerate_batches(undeclared if lasting else []):
            if index:
                yield
            self._disable(names)
        self._synced_summary = summary if self._is_in_sync and not undeclared else None

    def _load_definitions(self) -> Iterator[None]:
        """Recompute the digests if the declared schedules have changed, yielding between steps."""
        declared = self._get_definitions()
        if declared == self._declared:
            return
        digests, fingerprints = {}, []
        for index, names in _enumerate_batches(sorted(declared)):
            if index:
                yield
            for name in names:
                _, rule, task_name = declared[name]
                digests[name] = get_definition_digest(rule.columns(task_name))
                fingerprints.append(fingerprint(name, digests[name]))
        self._declared, self._digests, self._synced_summary = declared, digests, None
        self._fingerprints = " ".join(fingerprints)

    def _get_definitions(self) -> dict[str, _Definition]:
        """Return the declared schedules, keyed by the names to store them under."""
        declared = registry.get_declared_schedules()
        known_by_workers = []
        if any(task.aliases for task, _ in declared.values()):
            live = Worker.objects.using(self._rows.db).live()
            known_by_workers = [
                set(tasks) for tasks in live.values_list("tasks", flat=True) if tasks
            ]
        definitions = {}
        for name, (task, rule) in declared.items():
            task_name = renames.get_compatible_task_name(task, known_by_workers)
            is_renamed = name == task.name and task_name not in declared
            definition = _Definition(task, rule, task_name)
            definitions[task_name if is_renamed else name] = definition
        return definitions

    def _has_older_workers(self) -> bool:
        """Return whether a live worker predates Declaration and relies on Schedule.seen_at."""
        live = Worker.objects.using(self._rows.db).live()
        return any(
            not isinstance(versions, dict) or "protocol" not in versions
            for versions in live.values_list("versions", flat=True)
        )

    def _renew_declaration(self) -> None:
        """Create or refresh the Declaration row that confirms all of this code's schedules."""
        rows: QuerySet[Declaration] = QuerySet(Declaration, using=self._rows.db)
        digest = hashlib.sha256(self._fingerprints.encode()).hexdigest()
        declaration = rows.filter(digest=digest)
        if declaration.filter(
            seen_at__gt=DatabaseNow(-SEEN_AT_REFRESH_INTERVAL)
        ).exists():
            return
        if not declaration.update(seen_at=DatabaseNow()):
            rows.filter(seen_at__lt=DatabaseNow(-DECLARATION_TIMEOUT)).delete()
            new = Declaration(
                digest=digest, seen_at=DatabaseNow(), fingerprints=self._fingerprints
            )
            rows.bulk_create([new], ignore_conflicts=True)

    def _store(self, names: list[str], renews_rows: bool) -> None:
        """Add, update or confirm the declared schedules with these names."""
        rows, missing = self._find_rows(names)
        self._add(missing)
        self._changes.clashing.extend(row.name for row in rows if row.origin != CODE)
        rows = [row for row in rows if row.origin == CODE]
        newer = recently_declared_names(
            [row for row in rows if self._digests[row.name] in row.former]
        )
        self._is_in_sync &= len(rows) == len(names) and not newer
        changes, reports = {}, {}
        for row in rows:
            if row.name in newer:
                continue
            digest, module = self._digests[row.name], self._get_module(row.name)
            is_stale = (
                row.seen_at is None
                or row.read_at - row.seen_at > SEEN_AT_REFRESH_INTERVAL
            )
            if row.digest != digest:
                former = [
                    old_digest for old_digest in row.former if old_digest != digest
                ] + [row.digest]
                changes[row] = self._get_columns(row.name) | {
                    "former": former[-MAX_FORMER_DIGESTS:]
                }
                reports[row] = self._changes.changed
            elif not row.enabled:
                changes[row] = {"enabled": True, "module": module}
                reports[row] = self._changes.enabled
            elif row.module != module or (renews_rows and is_stale):
                changes[row] = {"module": module}
        written = self._write(changes)
        self._is_in_sync &= not changes
        for row, report in reports.items():
            if row.pk not in written:
                self._changes.busy.append(row.name)
            elif row.name not in report:
                report.append(row.name)

    def _find_rows(self, names: list[str]) -> tuple[list[TimedSchedule], list[str]]:
        """Return the rows of these schedules, and the names that have no row.

        Rows stored under another name of their task are renamed first.
        """
        other_names = {name: self._get_alternative_names(name) for name in names}
        # Read all names in one statement, since another worker may be renaming a row.
        rows = self._read([*names, *chain(*other_names.values())])
        by_name = {row.name: row for row in rows}
        renamed_by_newer_code = cache(self._get_rename_candidates)
        stored, missing = [], []
        for name in names:
            definition, current_row = self._declared[name], by_name.get(name)
            others = [
                by_name[other_name]
                for other_name in other_names[name]
                if other_name in by_name
            ]
            if definition.is_named_after_task and not others and not current_row:
                others = renamed_by_newer_code()
            others = [
                row for row in others if renames.is_for_task(row, definition.task)
            ]
            if to_rename := self._rows_to_rename(definition, current_row, others):
                stored += self._rename(to_rename, name)
            elif current_row or others:
                stored.append(current_row or others[0])
            else:
                missing.append(name)
        return stored, missing

    def _get_alternative_names(self, name: str) -> list[str]:
        """Return the names that this schedule is known to have in other versions of the code."""
        definition = self._declared[name]
        if not definition.is_named_after_task:
            return []
        task = definition.task
        return [
            task_name
            for task_name in (task.name, *task.aliases)
            if task_name not in self._declared
        ]

    def _get_rename_candidates(self) -> list[TimedSchedule]:
        """Return the rows that are named after their task but aren't declared by this code."""
        names = self._enabled_code_rows.filter(name=F("task")).values_list(
            "name", flat=True
        )
        return self._read([name for name in names if name not in self._declared])

    def _rows_to_rename(
        self,
        definition: _Definition,
        current_row: TimedSchedule | None,
        others: list[TimedSchedule],
    ) -> list[TimedSchedule]:
        """Return the rows to pass to rename(), or an empty list if no rename is needed.

        `current_row` is the row with the schedule's name, and `others` are the rows
        stored under other names of its task.
        """
        others = [row for row in others if row.origin == CODE]
        if current_row is None:
            return others
        if current_row.origin != CODE:
            return []
        duplicates = [row for row in others if row.enabled]
        has_other_task_name = current_row.task != definition.task_name and (
            renames.is_for_task(current_row, definition.task)
        )
        return [current_row, *duplicates] if duplicates or has_other_task_name else []

    def _rename(self, rows: list[TimedSchedule], name: str) -> list[TimedSchedule]:
        """Rename these rows. Return a list with the resulting row, or [] to try again later."""
        self._is_in_sync = False
        task_name = self._declared[name].task_name
        # Another process may concurrently store a schedule with that name.
        with suppress(IntegrityError):
            if renames.rename(self._rows, rows, name, task_name):
                self._changes.changed.append(name)
                return self._read([name])
        self._changes.busy.append(name)
        self._awaiting_rename.update(row.name for row in rows)
        return []

    def _add(self, names: list[str]) -> None:
        if not names:
            return
        now = db.database_now(self._rows.db)
        new = [
            editing.new_schedule(
                self._rows, self._get_columns(name) | {"seen_at": now}, now
            )
            for name in names
        ]
        # Ignore conflicts, since another process may be adding the same schedules.
        self._rows.bulk_create(new, ignore_conflicts=True)
        self._changes.added.extend(names)

    def _disable(self, names: list[str]) -> None:
        """Disable any of these schedules that no worker declares any more."""
        rows = [row for row in self._read(names) if row.origin == CODE and row.enabled]
        declared = recently_declared_names(rows)
        undeclared = [row for row in rows if row.name not in declared]
        written = self._write({row: {"enabled": False} for row in undeclared})
        for row in undeclared:
            report = self._changes.disabled if row.pk in written else self._changes.busy
            report.append(row.name)

    def _read(self, names: list[str]) -> list[TimedSchedule]:
        named = self._rows.filter(name__in=names)
        return list(
            firing.with_read_time(named.only("former", "module", *COMPARED_COLUMNS))
        )

    def _write(self, changes: dict[TimedSchedule, dict[str, Any]]) -> set[int]:
        """Update the rows that aren't locked and haven't changed since read. Return their ids."""
        if not changes:
            return set()
        rows_by_id = {row.pk: row for row in changes}
        values = {}
        with editing.write_transaction(self._rows):
            locked = db.lock_available(
                db.with_ids(self._rows, rows_by_id).order_by("pk")
            )
            now = db.database_now(self._rows.db)
            for row in locked:
                if compared_values(row) == compared_values(rows_by_id[row.pk]):
                    values[row.pk] = editing.apply_changes(
                        row, changes[rows_by_id[row.pk]], now
                    )
                    if row.enabled:
                        values[row.pk]["seen_at"] = now
            db.bulk_update_by_id(self._rows, values)
        return set(values)

    def _get_columns(self, name: str) -> dict[str, Any]:
        _, rule, task_name = self._declared[name]
        return rule.columns(task_name) | {
            "name": name,
            "origin": CODE,
            "enabled": True,
            "digest": self._digests[name],
            "module": self._get_module(name),
        }

    def _get_module(self, name: str) -> str:
        return registry.get_task_module(self._declared[name].task)[:255]


def _enumerate_batches(names: list[str]) -> Iterator[tuple[int, list[str]]]:
    """Split names into batches, and return (index, batch) pairs."""
    return enumerate(
        names[start : start + SCHEDULES_PER_STEP]
        for start in range(0, len(names), SCHEDULES_PER_STEP)
    )


def is_declared(row: Schedule) -> bool:
    """Return whether some worker's code still declares this schedule."""
    return row.origin == CODE and row.enabled and bool(recently_declared_names([row]))


def _is_project_module(module: str | None) -> bool:
    """Return whether this project's workers import the module that declares a schedule."""
    return not module or registry.is_discoverable(module)


def get_definition_digest(columns: dict[str, Any]) -> str:
    """Return a hash that identifies a schedule's definition."""
    text = json.dumps(columns, sort_keys=True, default=str)
    return hashlib.sha256(text.encode()).hexdigest()[:32]
