"""Show the list of jobs, quick whatever it is filtered by: it looks at a part of the table.

What people filter and search for is found by an index where there is one, else among the jobs next
to where the list begins. The list says how far it has looked, and links to one that goes on there.
"""

import math
from collections.abc import Iterable, Iterator
from functools import cached_property
from typing import Any, cast

from django.contrib import messages
from django.contrib.admin.options import IncorrectLookupParameters
from django.contrib.admin.views.main import ALL_VAR, PAGE_VAR
from django.core.paginator import Page
from django.db.models import QuerySet
from django.http import HttpRequest
from django.utils import timezone
from django.utils.translation import gettext as _

from django_leasequeue.admin import base, job_page, job_periods, job_range, job_search
from django_leasequeue.admin.base import NarrowList, NewestPaginator
from django_leasequeue.admin.job_range import Range, SearchedRange, Wanted
from django_leasequeue.jobs.obstacles import (
    State,
)
from django_leasequeue.jobs.search import Search
from django_leasequeue.models import Job
from django_leasequeue.private_api.querysets import get_ordering
from django_leasequeue.states import Status

# Parameters of the list's address: when the jobs were dispatched; the id at which the list begins;
# that a search looks for parts of names although there are whole ones.
DISPATCHED, FROM, PARTS = "dispatched", "from", "parts"
ENDED = ("ended_since", "ended_until")
# The fields of Wanted, by the parameters that filter by them.
_WANTED = dict(zip(Wanted._fields, Wanted._fields, strict=True)) | {
    "status__exact": "status"
}


class FoundPaginator(NewestPaginator):
    """Pages over rows whose ids are known, in order: each is read by its own ids."""

    def __init__(
        self,
        rows: QuerySet[Job],
        ids: list[int],
        per_page: int,
        *args: Any,
        **kwargs: Any,
    ) -> None:
        super().__init__(rows, per_page, *args, **kwargs)
        self._rows, self._ids = rows, ids

    def page(self, number: int | str) -> "Page[Any]":
        number = self.validate_number(number)
        ids = self._ids[(number - 1) * self.per_page : number * self.per_page]
        return Page(self._rows.filter(pk__in=ids), number, self)

    @cached_property
    def _counted(self) -> int:
        return len(self._ids)


class JobList(NarrowList):
    """One page of the list, with the notes that say how far it has looked."""

    model_admin: Any
    # How far it has looked; None if it begins with the newest job and leaves none out.
    reach: SearchedRange | None = None
    # Whether a search has left out arguments, which the user may not see.
    skips_arguments = False
    # The ids found; None where the table itself is the list.
    found: list[int] | None = None
    # Whether there are more than it has; and whether whole names were found by the search.
    is_cut = False
    is_whole = False
    period: job_periods.Period | None = None
    # The id at which it begins; 0 is the first of all.
    begin = 0
    where = Range()

    def get_filters_params(
        self, params: dict[str, Any] | None = None
    ) -> dict[str, Any]:
        found = super().get_filters_params(params)
        found.pop(DISPATCHED, None)
        return found

    def get_query_string(
        self,
        new_params: dict[str, Any] | None = None,
        remove: Iterable[str] | None = None,
    ) -> str:
        """See ChangeList. Other pages begin where this one does, other lists do not."""
        if new_params and new_params.keys() <= {PAGE_VAR, ALL_VAR}:
            new_params = {**self.own, **new_params}
        return super().get_query_string(new_params, remove)

    def get_queryset(
        self, request: HttpRequest, exclude_parameters: list[str | None] | None = None
    ) -> QuerySet[Any]:
        self.own = {
            key: request.GET[key] for key in (FROM, PARTS) if key in request.GET
        }
        for key in self.own:
            # Not among the parameters, which new searches and other filters keep.
            self.params.pop(key, None)
            self.filter_params.pop(key, None)
        for key in ENDED:
            # The form sends its empty fields, too.
            if self.params.get(key) == "":
                del self.params[key], self.filter_params[key]
        text, self.query = self.query, ""  # which is searched for below
        try:
            rows = super().get_queryset(request, exclude_parameters)
        except job_range.InvalidTime as error:
            # Django redirects to the unfiltered list without saying why.
            self.model_admin.message_user(request, str(error), messages.ERROR)
            raise
        finally:
            self.query = text
        self.where = Range(oldest_first=get_ordering(rows)[:1] in (("id",), ("pk",)))
        self._begin(self.own.get(FROM, "0"))
        rows = self._in_period(rows)
        if not (text.strip() or self.period or self.get_filters_params()):
            return self.where.of(rows)
        ids = self._ids(request, rows, text)
        self.is_cut = len(ids) > base.MOST
        self.found = ids[: base.MOST]
        found = rows.filter(pk__in=self.found)
        # For the paginator: a page's own ids are enough, and beside all that were found they
        # make PostgreSQL read a whole queue.
        found.found = rows, self.found  # type: ignore[attr-defined]
        # For an action on all of them, which says what it leaves out.
        found.listing = self  # type: ignore[attr-defined]
        return found

    def _ids(self, request: HttpRequest, rows: QuerySet[Job], text: str) -> list[int]:
        if text.strip() and PARTS not in self.own:
            self.reach = job_search.whole(rows, text, self.where)
            if ids := self.reach.ids(rows, base.MOST):
                self.is_whole = True
                return ids
        jobs = Job._base_manager.using(rows.db).order_by()
        wanted = self._wanted()
        # Whether the index can answer for all that the list is filtered by.
        filters = len(wanted) - wanted.count(None)
        has_no_other = not (text.strip() or self.period)
        has_no_other = has_no_other and filters == len(self.get_filters_params())
        self.reach = job_range.reach(jobs, wanted, self.where, has_no_other)
        if not text.strip():
            return self.reach.ids(rows, base.MOST)
        may_see = self.model_admin.has_see_arguments_permission(request)
        self.skips_arguments = not may_see
        self.reach = job_search.parts(
            rows, Search(text, in_arguments=may_see), self.reach
        )
        return self.where.sorted(self.reach.sure)

    def get_results(self, request: HttpRequest) -> None:
        if self.query and self.found:
            # A search ends by the clock, so it may find fewer pages than it did a moment ago.
            pages = math.ceil(len(self.found) / self.list_per_page)
            self.page_num = min(self.page_num, pages)
        super().get_results(request)
        if self.found is None:
            self.is_cut = self.paginator.is_cut
        may_see = self.model_admin.has_see_arguments_permission(request)
        job_page.read_details(self.result_list, may_see)

    # --- Where it looks

    def _begin(self, text: str) -> None:
        try:
            self.begin = int(text)
            if not 0 <= self.begin <= job_search.LARGEST_ID:
                raise ValueError
            if DISPATCHED in self.params:
                self.period = job_periods.Period.parse(self.params[DISPATCHED])
        except ValueError as error:
            raise IncorrectLookupParameters from error
        if self.begin and self.where.oldest_first:
            self.where = self.where.within(low=self.begin)
        elif self.begin:
            self.where = self.where.within(high=self.begin + 1)

    def _in_period(self, rows: QuerySet[Job]) -> QuerySet[Job]:
        if self.period is None:
            return rows
        jobs = Job._base_manager.using(rows.db)
        self.where = self.where.within(*job_periods.range_of(jobs, self.period))
        start, end = self.period.bounds()
        return rows.filter(created_at__gte=start, created_at__lt=end)

    def _wanted(self) -> Wanted:
        filters = {
            name: self.filter_params[key][0]
            for key, name in _WANTED.items()
            if len(self.filter_params.get(key, ())) == 1
        }
        if filters.get("status") not in Status.values:
            filters.pop("status", None)
        return Wanted(**filters)

    # --- What the page says beside the jobs

    @property
    def notes(self) -> list[str]:
        """How far it has looked, if that is not all."""
        found = []
        if self.is_cut and self.where.oldest_first:
            text = _("Only the oldest %(count)d jobs are listed.")
            found.append(text % {"count": self.result_count})
        elif self.is_cut:
            text = _("Only the newest %(count)d jobs are listed.")
            found.append(text % {"count": self.result_count})
        if self.reach is not None and self.reach.last is not None and not self.is_cut:
            looked = {"count": f"{self.reach.looked:,}", "last": self.reach.last}
            if self.where.oldest_first:
                text = _("Searched %(count)s jobs, up to job %(last)d.")
            else:
                text = _("Searched %(count)s jobs, down to job %(last)d.")
            found.append(text % looked)
            found.append(_("More jobs may match."))
        if self.skips_arguments:
            found.append(
                _(
                    "Arguments were not searched: you don't have permission to view them."
                )
            )
        return found

    @property
    def further(self) -> str | None:
        """The address of a list that begins where this one ends; None if nothing is beyond."""
        last = self._last()
        if last is None:
            return None
        step = 1 if self.where.oldest_first else -1
        parts = {PARTS: ""} if PARTS in self.own else {}
        return self.get_query_string({FROM: last + step, **parts})

    @property
    def look_for_parts(self) -> str | None:
        """The address that searches for parts of names, too, where whole ones were found."""
        return self.get_query_string({PARTS: ""}) if self.is_whole else None

    @property
    def first(self) -> str | None:
        """The address of the list that begins with the first; None if this is it."""
        return self.get_query_string() if self.begin else None

    def _last(self) -> int | None:
        if self.found is None:
            if not self.is_cut:
                return None
            return self.queryset.values_list("pk", flat=True)[
                self.result_count - 1 : self.result_count
            ].first()
        ends = self.found[-1:] if self.is_cut else []
        if self.reach is not None and self.reach.last is not None:
            ends.append(self.reach.last)
        # The nearer end, so that going on skips no job.
        return self.where.sorted(ends)[0] if ends else None

    @property
    def shortcuts(self) -> Iterator[dict[str, Any]]:
        """Links to the most needed filters, which stand above the list."""
        for choice in (Status.FAILED, Status.RUNNING, *State):
            key = "state" if isinstance(choice, State) else "status__exact"
            others = ["state", "status", *(() if choice is Status.FAILED else ENDED)]
            yield {
                "label": choice.label,
                "link": self.get_query_string({key: choice.value}, others),
                "is_chosen": self.params.get(key) == choice,
            }

    @property
    def ended_form(self) -> dict[str, Any]:
        """The values of the form for when jobs ended, and the parameters that it keeps."""
        times = {
            key: job_range.instant(self.params[key]).strftime("%Y-%m-%dT%H:%M")
            for key in ENDED
            if key in self.params
        }
        kept = [
            pair for pair in self.params.items() if pair[0] not in (*ENDED, "state")
        ]
        return {**times, "kept": kept, "zone": timezone.get_current_timezone_name()}

    @cached_property
    def hierarchy(self) -> dict[str, Any]:
        """What Django's template of the date hierarchy shows."""
        jobs = Job._base_manager.using(self.queryset.db)
        times = [
            time
            for order in ("pk", "-pk")
            for time in jobs.order_by(order).values_list("created_at", flat=True)[:1]
        ]
        if not times:
            return {"show": False}
        zone = timezone.get_current_timezone()
        first, *_rest, last = sorted(
            one.astimezone(zone).replace(tzinfo=None) for one in times
        )
        longer, parts = job_periods.choices(self.period, first, last)
        back = None
        if self.period is not None:
            back = {
                "link": self._to(longer),
                "title": longer.title if longer else _("All dates"),
            }
        found = [{"title": one.title, "link": self._to(one)} for one in parts]
        if self.period is not None and not found:
            found = [{"title": self.period.title}]
        return {
            "show": True,
            "back": back,
            "choices": found,
            "field_name": cast(Any, Job._meta.get_field("created_at")).verbose_name,
        }

    def _to(self, period: job_periods.Period | None) -> str:
        new = {DISPATCHED: None if period is None else str(period)}
        return self.get_query_string(new)
