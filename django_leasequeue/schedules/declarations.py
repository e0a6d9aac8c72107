"""Store the schedules that the code declares.

Any number of processes may store schedules at once, with old code and with new. Each definition
has a digest. A digest that was never seen is new, and takes effect at once. One that a newer
digest has replaced comes from older code, which must not undo the change while newer code is
live; after a rollback, when no worker has declared the newer one for a while, it takes effect
again. In the same way a schedule is disabled once no worker's code declares it. Only workers of
the project that had it do so: other projects that share the database do not know it. What
belongs to its running (pauses, the last tick, counts) stays, also when its task is renamed: see
schedules/renames.py.

Workers confirm once a minute what their code declares: few schedules in each one's row, many in one
row of the Declaration table.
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
    GONE_AFTER,
    Declaration,
    confirmed,
    fingerprint,
)
from django_leasequeue.schedules import editing, firing, renames
from django_leasequeue.schedules.editing import CODE
from django_leasequeue.schedules.renames import COMPARED, compared_values
from django_leasequeue.tasks import registry
from django_leasequeue.tasks.options import TaskOptions
from django_leasequeue.tasks.recurrence import Recurrence

if TYPE_CHECKING:
    from django_leasequeue.schedules.firing import TimedSchedule

# How often workers compare their schedules with the table, and how old a `seen_at` may be before
# they renew it.
DECLARE_EVERY = 60.0
SEEN_EVERY = timedelta(seconds=30)
# Earlier digests that are kept. Two deployments may be live side by side, seldom three.
MOST_FORMER = 20
RERUN_FOR = 10.0
# Schedules that are compared and stored in one step. Code that declares more has a Declaration.
STEP = 200


class _Definition(NamedTuple):
    """A schedule as the code declares it. `task_name`: the name or alias to store for its task."""

    task: TaskOptions
    rule: Recurrence
    task_name: str

    @property
    def is_named_after_task(self) -> bool:
        """Whether the schedule's name changes with that of its task."""
        return self.rule.name == self.task.name


class Declared(NamedTuple):
    """What declare() has done, as names of schedules.

    `enabled`: those that were disabled before. `clashing`: declared in the code, but not in
    force, since the admin or put() has made one of that name. `busy`: to be changed the next time,
    since their rows were locked.
    """

    added: list[str]
    changed: list[str]
    disabled: list[str]
    enabled: list[str]
    clashing: list[str]
    busy: list[str]


def declare(using: str, *, lasting: bool = True) -> Declared:
    """Store the schedules that the imported tasks declare; return what that has changed.

    `lasting`: whether this process has run for long enough to decide which schedules no worker
    declares any more. It waits for no lock: a tick locks its schedule's row while receivers run.
    Raises the database's errors.
    """
    declarer = Declarer(using)
    while (done := declarer.step(lasting=lasting)) is None:
        pass
    return done


class Declarer:
    """Does the work of declare() in short steps, so that a worker makes due jobs between them.

    With many schedules it remembers that the table agreed with the code, and reads no schedule
    until one of the two changes.
    """

    def __init__(self, using: str) -> None:
        self._rows: QuerySet[Schedule] = QuerySet(Schedule, using=using)
        self._of_code = self._rows.filter(origin=CODE, enabled=True).order_by()
        self._declared: dict[str, _Definition] = {}
        # By the schedule's name.
        self._digests: dict[str, str] = {}
        self._fingerprints = ""
        # A summary of the table at a time when it agreed with the code.
        self._agreed: dict[str, Any] | None = None
        # Of the comparison under way: its remaining steps, its result, whether all has agreed.
        self._steps: Iterator[None] | None = None
        self._done = Declared([], [], [], [], [], [])
        self._agrees = True
        # The names of rows that it could not rename, and must not disable.
        self._awaiting_rename: set[str] = set()

    def step(self, *, lasting: bool) -> Declared | None:
        """Take the next step; return what was changed if it was the last one, else None."""
        return db.retry_transient(self._rows.db, RERUN_FOR, self._step, lasting)

    def _step(self, lasting: bool) -> Declared | None:
        # After an error, the comparison starts over.
        steps, self._steps = self._steps or self._compare(lasting), None
        try:
            next(steps)
        except StopIteration:
            done, self._done = self._done, Declared([], [], [], [], [], [])
            return done
        self._steps = steps
        return None

    def _compare(self, lasting: bool) -> Iterator[None]:
        """Bring the table in line with the code; yield between two steps."""
        yield from self._read_code()
        has_many = len(self._declared) > STEP
        renews_rows = not has_many or self._has_older_workers()
        summary = None
        if has_many:
            self._renew_declaration()
            # Every change by a declaration moves one of the two.
            summary = self._of_code.aggregate(count=Count("*"), last=Max("seen_at"))
            if summary == self._agreed and not renews_rows:
                return
        self._agrees, self._awaiting_rename = True, set()
        for number, names in _steps_of(list(self._declared)):
            if number:
                yield
                self._renew_declaration()
            self._store(names, renews_rows)
        undeclared = [
            name
            for name, module in self._of_code.values_list("name", "module")
            if name not in self._declared
            and name not in self._awaiting_rename
            and _is_ours(module)
        ]
        for number, names in _steps_of(undeclared if lasting else []):
            if number:
                yield
            self._disable(names)
        self._agreed = summary if self._agrees and not undeclared else None

    def _read_code(self) -> Iterator[None]:
        declared = self._definitions()
        if declared == self._declared:
            return
        digests, fingerprints = {}, []
        for number, names in _steps_of(sorted(declared)):
            if number:
                yield
            for name in names:
                _, rule, task_name = declared[name]
                digests[name] = digest_of(rule.columns(task_name))
                fingerprints.append(fingerprint(name, digests[name]))
        self._declared, self._digests, self._agreed = declared, digests, None
        self._fingerprints = " ".join(fingerprints)

    def _definitions(self) -> dict[str, _Definition]:
        """Return the code's schedules, by the names under which they are to be stored."""
        declared = registry.declared()
        known_by_workers = []
        if any(task.aliases for task, _ in declared.values()):
            live = Worker.objects.using(self._rows.db).live()
            known_by_workers = [
                set(tasks) for tasks in live.values_list("tasks", flat=True) if tasks
            ]
        definitions = {}
        for name, (task, rule) in declared.items():
            task_name = renames.shared_name(task, known_by_workers)
            is_renamed = name == task.name and task_name not in declared
            definition = _Definition(task, rule, task_name)
            definitions[task_name if is_renamed else name] = definition
        return definitions

    def _has_older_workers(self) -> bool:
        """Whether a live worker knows no Declaration, and judges by each schedule's `seen_at`."""
        live = Worker.objects.using(self._rows.db).live()
        return any(
            not isinstance(versions, dict) or "protocol" not in versions
            for versions in live.values_list("versions", flat=True)
        )

    def _renew_declaration(self) -> None:
        rows: QuerySet[Declaration] = QuerySet(Declaration, using=self._rows.db)
        digest = hashlib.sha256(self._fingerprints.encode()).hexdigest()
        mine = rows.filter(digest=digest)
        if mine.filter(seen_at__gt=DatabaseNow(-SEEN_EVERY)).exists():
            return
        if not mine.update(seen_at=DatabaseNow()):
            rows.filter(seen_at__lt=DatabaseNow(-GONE_AFTER)).delete()
            new = Declaration(
                digest=digest, seen_at=DatabaseNow(), fingerprints=self._fingerprints
            )
            rows.bulk_create([new], ignore_conflicts=True)

    def _store(self, names: list[str], renews_rows: bool) -> None:
        """Add, change or confirm the declared schedules of these names."""
        found, missing = self._find(names)
        self._add(missing)
        self._done.clashing.extend(row.name for row in found if row.origin != CODE)
        found = [row for row in found if row.origin == CODE]
        newer = confirmed(
            [row for row in found if self._digests[row.name] in row.former]
        )
        self._agrees &= len(found) == len(names) and not newer
        changes, reports = {}, {}
        for row in found:
            if row.name in newer:
                continue
            digest, module = self._digests[row.name], self._module(row.name)
            is_stale = row.seen_at is None or row.read_at - row.seen_at > SEEN_EVERY
            if row.digest != digest:
                former = [one for one in row.former if one != digest] + [row.digest]
                changes[row] = self._columns(row.name) | {
                    "former": former[-MOST_FORMER:]
                }
                reports[row] = self._done.changed
            elif not row.enabled:
                changes[row] = {"enabled": True, "module": module}
                reports[row] = self._done.enabled
            elif row.module != module or (renews_rows and is_stale):
                changes[row] = {"module": module}
        written = self._write(changes)
        self._agrees &= not changes
        for row, report in reports.items():
            if row.pk not in written:
                self._done.busy.append(row.name)
            elif row.name not in report:
                report.append(row.name)

    def _find(self, names: list[str]) -> tuple[list[TimedSchedule], list[str]]:
        """Return the rows of these schedules, and the names of those that have none.

        First renames the rows that have another name of their task.
        """
        other_names = {name: self._other_names(name) for name in names}
        # In one statement, since another worker may be renaming a row.
        found = self._read([*names, *chain(*other_names.values())])
        by_name = {row.name: row for row in found}
        renamed_by_newer_code = cache(self._renamed_rows)
        stored, missing = [], []
        for name in names:
            definition, own = self._declared[name], by_name.get(name)
            others = [by_name[one] for one in other_names[name] if one in by_name]
            if definition.is_named_after_task and not others and not own:
                others = renamed_by_newer_code()
            others = [
                row for row in others if renames.is_for_task(row, definition.task)
            ]
            if to_rename := self._rows_to_rename(definition, own, others):
                stored += self._rename(to_rename, name)
            elif own or others:
                stored.append(own or others[0])
            else:
                missing.append(name)
        return stored, missing

    def _other_names(self, name: str) -> list[str]:
        """Return the names that a schedule has in other versions of the code, as far as known."""
        definition = self._declared[name]
        if not definition.is_named_after_task:
            return []
        task = definition.task
        return [one for one in (task.name, *task.aliases) if one not in self._declared]

    def _renamed_rows(self) -> list[TimedSchedule]:
        """Return the schedules that are named after their task, and unknown to this code."""
        names = self._of_code.filter(name=F("task")).values_list("name", flat=True)
        return self._read([name for name in names if name not in self._declared])

    def _rows_to_rename(
        self,
        definition: _Definition,
        own: TimedSchedule | None,
        others: list[TimedSchedule],
    ) -> list[TimedSchedule]:
        """Return the rows to pass to rename(); none if the schedule's `own` row is right.

        `others`: the rows under other names of its task.
        """
        others = [row for row in others if row.origin == CODE]
        if own is None:
            return others
        if own.origin != CODE:
            return []
        duplicates = [row for row in others if row.enabled]
        has_other_task_name = own.task != definition.task_name and (
            renames.is_for_task(own, definition.task)
        )
        return [own, *duplicates] if duplicates or has_other_task_name else []

    def _rename(self, found: list[TimedSchedule], name: str) -> list[TimedSchedule]:
        """Rename these rows; return the resulting row, or nothing if it has to be retried."""
        self._agrees = False
        task_name = self._declared[name].task_name
        # Another process may store a schedule of that name at the same time.
        with suppress(IntegrityError):
            if renames.rename(self._rows, found, name, task_name):
                self._done.changed.append(name)
                return self._read([name])
        self._done.busy.append(name)
        self._awaiting_rename.update(row.name for row in found)
        return []

    def _add(self, names: list[str]) -> None:
        if not names:
            return
        now = db.database_now(self._rows.db)
        new = [
            editing.new_schedule(
                self._rows, self._columns(name) | {"seen_at": now}, now
            )
            for name in names
        ]
        # Another process may add them at the same time.
        self._rows.bulk_create(new, ignore_conflicts=True)
        self._done.added.extend(names)

    def _disable(self, names: list[str]) -> None:
        """Disable those of these schedules that no worker declares any more."""
        found = [row for row in self._read(names) if row.origin == CODE and row.enabled]
        declared = confirmed(found)
        gone = [row for row in found if row.name not in declared]
        written = self._write({row: {"enabled": False} for row in gone})
        for row in gone:
            report = self._done.disabled if row.pk in written else self._done.busy
            report.append(row.name)

    def _read(self, names: list[str]) -> list[TimedSchedule]:
        named = self._rows.filter(name__in=names)
        return list(firing.read(named.only("former", "module", *COMPARED)))

    def _write(self, changes: dict[TimedSchedule, dict[str, Any]]) -> set[int]:
        """Change the rows that are neither locked nor changed since the read; return their ids."""
        if not changes:
            return set()
        read = {row.pk: row for row in changes}
        values = {}
        with editing.write_transaction(self._rows):
            locked = db.lock_available(db.with_ids(self._rows, read).order_by("pk"))
            now = db.database_now(self._rows.db)
            for row in locked:
                if compared_values(row) == compared_values(read[row.pk]):
                    values[row.pk] = editing.apply(row, changes[read[row.pk]], now)
                    if row.enabled:
                        values[row.pk]["seen_at"] = now
            db.update_each(self._rows, values)
        return set(values)

    def _columns(self, name: str) -> dict[str, Any]:
        _, rule, task_name = self._declared[name]
        return rule.columns(task_name) | {
            "name": name,
            "origin": CODE,
            "enabled": True,
            "digest": self._digests[name],
            "module": self._module(name),
        }

    def _module(self, name: str) -> str:
        return registry.module_of(self._declared[name].task)[:255]


def _steps_of(names: list[str]) -> Iterator[tuple[int, list[str]]]:
    """Return the number and the names of each step."""
    return enumerate(names[at : at + STEP] for at in range(0, len(names), STEP))


def is_declared(row: Schedule) -> bool:
    """Whether some worker's code still declares it."""
    return row.origin == CODE and row.enabled and bool(confirmed([row]))


def _is_ours(module: str | None) -> bool:
    """Whether this project's workers import the module that declares a schedule."""
    return not module or registry.is_discoverable(module)


def digest_of(columns: dict[str, Any]) -> str:
    """Return a short text that differs between two definitions of a schedule."""
    text = json.dumps(columns, sort_keys=True, default=str)
    return hashlib.sha256(text.encode()).hexdigest()[:32]
