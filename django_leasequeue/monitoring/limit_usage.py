"""List the limits that are in use, paused or overridden. No locks are taken.

Waiting jobs are counted from their own rows. The entries of a waiting line outlast a
cancel, and a job with several limits needn't be in the line of each.

A search reads only the jobs that may match. An index finds those that wait for a slot. No
index has all the keys of a job that waits in a line, so the database filters those jobs.
"""

import json
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from datetime import datetime
from itertools import groupby
from typing import Any, NamedTuple

from django.db.models import Count, ExpressionWrapper, F, Q, QuerySet, TextField, Value
from django.db.models.functions import Lower
from django.db.models.lookups import Contains

from django_leasequeue import db
from django_leasequeue.concurrency import Limit, get_waiting_line_id, parse_limits
from django_leasequeue.db.claim_order import CLAIM_ORDER, LANE_ORDER
from django_leasequeue.fields import decode_json_column
from django_leasequeue.limits import slots
from django_leasequeue.limits.backlog import estimate_last_start
from django_leasequeue.limits.limit_keys import (
    ATTACHED_KEY_LIMIT,
    FOREVER,
    IS_ACTIVE,
    IS_PAUSED,
    TASK_KEY_PREFIX,
    get_task_key,
    is_attached,
    limit_keys_queryset,
)
from django_leasequeue.limits.line_rows import USED_AT_PRECISION_MICROS
from django_leasequeue.limits.live.task_keys import get_task_names
from django_leasequeue.limits.window import (
    MICROS_PER_SECOND,
    RateWindow,
    datetime_to_micros,
)
from django_leasequeue.models import Job, LimitKey
from django_leasequeue.monitoring.current import scan_running_jobs
from django_leasequeue.states import Blocked, Status
from django_leasequeue.tasks import registry

# Maximum number of rows that each query reads.
MAX_ROWS_TO_READ = 100_000
# The number of the newest jobs that are searched for the value of an idle limit.
_MAX_RECENT_JOBS = 1000
# A search that matches more concurrency keys than this filters the jobs instead.
_MAX_KEY_LOOKUPS = 2000
# `limits` is read as text, so that equal values are parsed only once.
_LIMITS_TEXT = ExpressionWrapper(F("limits"), TextField())
_JOB_COLUMNS = ("task", "concurrency_key", "concurrency_limit", _LIMITS_TEXT)
# Skips the index entries without a key. Don't combine it with `concurrency_key__in`, or
# SQLite 3.37 scans the entries of all keys.
_HAS_ANY_KEY = Q(concurrency_key__gt="")


@dataclass(slots=True)
class LimitUsage:
    """The state of one concurrency key, rate or task."""

    key: str
    per: float | None
    # The task's name, if the key is that of a task.
    task: str = ""
    # The jobs' own limits, which an override replaces.
    own_limits: set[int] = field(default_factory=set)
    # The running jobs, or for a rate the cost in its window.
    usage: int = 0
    # The number of waiting jobs by their cost.
    costs: Counter[int] = field(default_factory=Counter)
    # When a rate will let the last waiting job start.
    through_at: datetime | None = None
    pause: LimitKey | None = None
    override: LimitKey | None = None

    @property
    def name(self) -> str:
        """The key as `LimitKey.objects` takes it. A task's key may be shortened."""
        return TASK_KEY_PREFIX + self.task if self.task else self.key

    @property
    def kind(self) -> str | None:
        """Return "task", "rate", "concurrency", or None for a paused key without jobs."""
        if self.task or self.per:
            return "task" if self.task else "rate"
        return "concurrency" if self.limit else None

    @property
    def limit(self) -> int | None:
        """The override, or else the highest of the jobs' own values."""
        if self.override:
            return self.override.limit
        return max(self.own_limits, default=None)

    @property
    def waiting(self) -> int:
        return self.costs.total()

    def describe_own_limits(self, format_number: Callable[[int], str]) -> str:
        """Return the jobs' own value, the range of their values, or "" if none is known."""
        values = sorted(self.own_limits)
        return "–".join(map(format_number, values[:1] + values[1:][-1:]))


class LimitReport(NamedTuple):
    """The result of read_limits(). `is_complete` is False if not all rows were read."""

    limits: list[LimitUsage]
    omitted_count: int
    paused_count: int
    overridden_count: int
    is_complete: bool
    read_at: datetime


class _Search:
    """The keys that contain a text in any case, or with `exact` only the key that it names."""

    def __init__(self, text: str, exact: bool) -> None:
        self.text, self.exact = text if exact else text.strip(), exact
        name = self.text.removeprefix(TASK_KEY_PREFIX)
        self.key = self.text if name == self.text else get_task_key(name)

    def matches(self, key: str) -> bool:
        return key == self.key or (
            not self.exact and self.text.casefold() in key.casefold()
        )

    def filter_keys(self, column: str) -> Q:
        """Return a filter that keeps at least the rows with a matching key in `column`."""
        if self.exact:
            return Q((column, self.key))
        return Q((column, self.key)) | _contains(column, self._get_portable_part())

    def filter_stored_limits(self) -> Q:
        """Return a filter that keeps at least the jobs with a matching key in `limits`."""
        if self.exact:
            return Q(Contains(_LIMITS_TEXT, json.dumps(self.key)))
        return _contains("limits", json.dumps(self._get_portable_part())[1:-1])

    def _get_portable_part(self) -> str:
        """Return the longest part of the text that any database can match in any case.

        SQLite knows the case of only ASCII letters, and JSON escapes the others.
        """
        runs = groupby(
            self.text, lambda char: char.isascii() or char == char.swapcase()
        )
        parts = ["".join(chars) for is_portable, chars in runs if is_portable]
        return max(parts, key=len, default="")


def _contains(column: str, text: str) -> Q:
    # On MySQL, icontains follows the column's collation, which is binary.
    return Q(Contains(Lower(column, output_field=TextField()), Lower(Value(text))))


def read_limits(
    using: str,
    count: int,
    search: str = "",
    *,
    exact: bool = False,
    min_waiting: float = 0,
) -> LimitReport:
    """Return up to `count` limits whose key contains `search`, or with `exact` equals it.

    An exact match comes first, then the paused keys, then those with the most waiting
    jobs. A limit that is neither paused nor overridden needs `min_waiting` waiting jobs.
    """
    wanted = _Search(search, exact)
    reader = _Reader(using, wanted)
    reader.read()
    paused, overridden = reader.paused, reader.overridden
    matches = [
        usage
        for pair, usage in reader.found.items()
        if wanted.matches(usage.key)
        if usage.waiting >= min_waiting or usage.key in paused or pair in overridden
    ]
    matches.sort(
        key=lambda usage: (
            usage.key != wanted.key,
            usage.key not in paused,
            -usage.waiting,
            (usage.key, usage.per) not in overridden,
            usage.key,
            usage.per or 0,
        )
    )
    reader.add_details(matches[:count])
    return LimitReport(
        matches[:count],
        len(matches[count:]),
        len(paused),
        len(overridden),
        reader.is_complete,
        reader.now,
    )


class _Reader:
    """Reads enough of the matching limits to sort them, and then the details of a few.

    The counts of the other limits in `found` are incomplete.
    """

    def __init__(self, using: str, search: _Search) -> None:
        self.search = search
        self.jobs: QuerySet[Job] = Job.objects.using(using).order_by()
        self.now = db.database_now(using)
        self.is_complete = True
        self.found: dict[tuple[str, float | None], LimitUsage] = {}
        self.paused: set[str] = set()
        self.overridden: set[tuple[str, float | None]] = set()
        # The NAME of each paused or overridden key "task:NAME".
        self.task_names: dict[str, str] = {}
        # Those keys by each name of their task.
        self.keys_by_task: dict[str, set[str]] = defaultdict(set)

    def read(self) -> None:
        changes = limit_keys_queryset(self.jobs).filter(IS_ACTIVE)
        for key, per, task, limit, is_paused in self._fetch(
            changes.annotate(is_paused_now=IS_PAUSED).values_list(
                "key", "per", "task", "limit", "is_paused_now"
            )
        ):
            if task:
                self.task_names[key] = task
            if is_paused:
                self.paused.add(key)
            if limit:
                self.overridden.add((key, per))
                self._get(key, per)
        for key, task in self.task_names.items():
            for name in get_task_names(task):
                self.keys_by_task[name].add(key)
        with db.force_index_scans(self.jobs.db):
            self._count_waiting_jobs()
            self._count_running_jobs()
        rates = slots.waiting_lines_queryset(self.jobs).filter(per__isnull=False)
        if self.search.text:
            rates = rates.filter(self.search.filter_keys("key"))
        margin = USED_AT_PRECISION_MICROS / MICROS_PER_SECOND
        for key, per, at in self._fetch(rates.values_list("key", "per", "used_at")):
            if (self.now - at).total_seconds() < per + margin:
                self._get(key, per)
        for key in self.paused - {key for key, _ in self.found}:
            self._get(key, None)

    def add_details(self, limits: list[LimitUsage]) -> None:
        if any(not usage.own_limits for usage in limits):
            self._read_recent_limits()
        ids = {
            get_waiting_line_id(usage.key, per)
            for usage in limits
            for per in (usage.per, None)
        }
        changes = db.filter_by_ids(limit_keys_queryset(self.jobs), ids)
        rows = {(row.key, row.per): row for row in changes}
        lines = db.filter_by_ids(slots.waiting_lines_queryset(self.jobs), ids)
        starts = dict(lines.values_list("pk", "starts"))
        now = datetime_to_micros(self.now)
        for usage in limits:
            row = rows.get((usage.key, None))
            if row and row.paused_until and row.paused_until > self.now:
                usage.pause = row
            if (row := rows.get((usage.key, usage.per))) and row.limit:
                usage.override = row
            if usage.per:
                stored = starts.get(get_waiting_line_id(usage.key, usage.per), [])
                usage.usage = RateWindow(stored, usage.per, now).usage
                if self.is_complete:
                    usage.through_at = _estimate_last_start(usage, stored, self.now)
            elif (task := self.task_names.get(usage.key)) and registry.find(task):
                usage.task = task

    def _count_waiting_jobs(self) -> None:
        for_slot = self.jobs.filter(blocked=Blocked.AWAITS_SLOT)
        for_slot = db.force_index(for_slot, db.AWAITS_SLOT_INDEX_NAME)
        in_line = db.force_index(self.jobs, "leasequeue_claim").filter(
            status=Status.PENDING,
            blocked=Blocked.AWAITS_TURN_IN_LINE,
            limits__isnull=False,
        )
        for_slot = for_slot.order_by("concurrency_key", "queue", *CLAIM_ORDER)
        in_line = in_line.order_by("suspect", "queue", "priority", *LANE_ORDER)
        if self.search.text:
            for_slot, in_line = self._narrow_to_search(for_slot, in_line)
        else:
            for_slot = for_slot.filter(_HAS_ANY_KEY)
        for jobs in (for_slot, in_line):
            rows = self._fetch(jobs.values_list(*_JOB_COLUMNS))
            for limits, count in self._group_by_limits(rows):
                # A paused job doesn't compete for its other limits.
                paused = [limit for limit in limits if limit.key in self.paused]
                for limit in paused or limits:
                    self._record(limit).costs[limit.cost] += count

    def _narrow_to_search(
        self, for_slot: QuerySet[Job], in_line: QuerySet[Job]
    ) -> tuple[QuerySet[Job], QuerySet[Job]]:
        """Return those of the waiting jobs that may have a matching limit."""
        search = self.search
        tasks = [
            task
            for task, keys in self.keys_by_task.items()
            if any(map(search.matches, keys))
        ]
        has_task = Q(task__in=tasks)
        in_line = self._filter(in_line, has_task | search.filter_stored_limits())
        # A key's Slots row is kept while jobs wait for it.
        known = slots.slots_queryset(self.jobs).filter(search.filter_keys("key"))
        keys = known.order_by().values_list("key", flat=True)[: _MAX_KEY_LOOKUPS + 1]
        if tasks or len(keys) > _MAX_KEY_LOOKUPS:
            matches = has_task | search.filter_keys("concurrency_key")
            return self._filter(for_slot.filter(_HAS_ANY_KEY), matches), in_line
        return for_slot.filter(concurrency_key__in=[search.key, *keys]), in_line

    def _filter(self, jobs: QuerySet[Job], condition: Q) -> QuerySet[Job]:
        """Filter the first MAX_ROWS_TO_READ jobs by a condition that has no index."""
        counts = jobs[: MAX_ROWS_TO_READ + 1].aggregate(
            read=Count("pk"), matching=Count("pk", filter=condition)
        )
        self.is_complete &= counts["read"] <= MAX_ROWS_TO_READ
        # The slice ends the scan at the last match, however many jobs wait behind it.
        return jobs.filter(condition)[: int(counts["matching"])]

    def _count_running_jobs(self) -> None:
        jobs = scan_running_jobs(self.jobs, processing_until__gt=db.DatabaseNow())
        rows = self._fetch(jobs.values_list(*_JOB_COLUMNS))
        for limits, count in self._group_by_limits(rows):
            for limit in limits:
                self._record(limit).usage += count

    def _read_recent_limits(self) -> None:
        """Take the values of the limits without a waiting or running job from other jobs."""
        newest = self.jobs.order_by("-pk").values_list(*_JOB_COLUMNS)
        for limits, _ in self._group_by_limits(newest[:_MAX_RECENT_JOBS]):
            for limit in limits:
                usage = self.found.get((limit.key, limit.per))
                if usage and not usage.own_limits:
                    self._record(limit)

    def _group_by_limits(
        self, rows: Iterable[Any]
    ) -> Iterator[tuple[list[Limit], int]]:
        """Yield (limits, number of jobs), given the _JOB_COLUMNS of each job.

        A task's key applies to all of its jobs, whether or not a claim has attached it.
        """
        for (task, key, limit, text), count in Counter(rows).items():
            stored = [] if key is None else [Limit(key, limit or 1)]
            if text is not None:
                stored = parse_limits(decode_json_column(text))
            limits = [limit for limit in stored if not is_attached(limit)]
            own_keys = {limit.key for limit in limits if limit.per is None}
            for task_key in self.keys_by_task[task] - own_keys:
                limits.append(Limit(task_key, ATTACHED_KEY_LIMIT))
            yield limits, count

    def _record(self, limit: Limit) -> LimitUsage:
        """Note a job's limit, and return its state."""
        usage = self._get(limit.key, limit.per)
        if is_attached(limit):
            usage.task = self.task_names[limit.key]
        else:
            usage.own_limits.add(limit.limit)
        return usage

    def _get(self, key: str, per: float | None) -> LimitUsage:
        if (key, per) not in self.found:
            self.found[key, per] = LimitUsage(key, per)
        return self.found[key, per]

    def _fetch(self, rows: QuerySet[Any, Any]) -> list[Any]:
        found = list(rows[: MAX_ROWS_TO_READ + 1])
        self.is_complete &= len(found) <= MAX_ROWS_TO_READ
        return found[:MAX_ROWS_TO_READ]


def _estimate_last_start(
    rate: LimitUsage, starts: list[list[int]], now: datetime
) -> datetime | None:
    """Return when a rate will start its last waiting job, or None if that is unknown."""
    since = (rate.pause and rate.pause.paused_until) or now
    if not (rate.costs and rate.limit and rate.per) or since == FOREVER:
        return None
    return estimate_last_start(starts, rate.limit, rate.per, rate.costs, since)
