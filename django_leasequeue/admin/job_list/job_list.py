"""The ChangeList for jobs, which stays fast by searching only a part of the table.

Filters and searches use an index where one exists. Otherwise they scan a limited number
of rows. The page then tells the user how far it got, and offers a link that continues
the search from that job id.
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

from django_leasequeue import db
from django_leasequeue.admin import base
from django_leasequeue.admin.base import CappedPaginator, OnlyListedFieldsChangeList
from django_leasequeue.admin.job_list import job_periods, job_range, job_search
from django_leasequeue.admin.job_list.job_filters import ErrorClassFilter
from django_leasequeue.admin.job_list.job_range import (
    IdRange,
    IndexableJobFilters,
    SearchScope,
)
from django_leasequeue.jobs.errors.error_filter import ErrorFilter
from django_leasequeue.jobs.search import JobSearch
from django_leasequeue.jobs.why.obstacles import PendingState
from django_leasequeue.limits.queue_pauses import PausedQueues
from django_leasequeue.models import Job, LimitKey, Queue
from django_leasequeue.states import Status
from django_leasequeue.utils.private_api.querysets import get_ordering

# Names of the job list's query parameters:
#
# - DISPATCHED_VAR: the year, month, day or hour in which the jobs were dispatched.
# - START_ID_VAR: the job id at which the list starts.
# - SUBSTRING_VAR: search by substring even if there are exact matches.
DISPATCHED_VAR, START_ID_VAR, SUBSTRING_VAR = "dispatched", "from", "parts"
FINISH_TIME_QUERY_PARAMS = ("ended_since", "ended_until")
# Maps the URL parameter of each filter that can use a database index to the filter's
# name in IndexableJobFilters. The names are the same, except for "status__exact".
_FILTER_FIELDS_BY_QUERY_PARAM = {
    name: name for name in IndexableJobFilters._fields if name != "has_error"
} | {"status__exact": "status"}


class IdListPaginator(CappedPaginator):
    """A paginator over a known, ordered list of ids. Each page queries only its own ids."""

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
    def _row_count_up_to_limit(self) -> int:
        return len(self._ids)


class JobChangeList(OnlyListedFieldsChangeList):
    """One page of the job list, with notes on how much of the table was searched."""

    model_admin: Any
    # The part of the table that was searched, or None if the list is unfiltered.
    search_scope: SearchScope | None = None
    # True if the search skipped job arguments because the user may not view them.
    search_skipped_job_arguments = False
    # The ids of the matching jobs, or None if the list is unfiltered.
    matching_ids: list[int] | None = None
    # True if more jobs match than the list can show.
    is_truncated = False
    can_view_summaries = False
    search_has_exact_matches = False
    period: job_periods.CalendarPeriod | None = None
    # The job id at which the list starts, or 0 to start from the beginning.
    start_id = 0
    id_range = IdRange()
    error_filter = ErrorFilter()

    def get_filters_params(
        self, params: dict[str, Any] | None = None
    ) -> dict[str, Any]:
        filter_params = super().get_filters_params(params)
        filter_params.pop(DISPATCHED_VAR, None)
        return filter_params

    def get_filters(self, request: HttpRequest) -> Any:
        filters = super().get_filters(request)
        for spec in filters[0]:
            if isinstance(spec, ErrorClassFilter):
                # _read_ids() compares the errors, and reads only a limited number.
                spec.compares_errors = False
        return filters

    def get_query_string(
        self,
        new_params: dict[str, Any] | None = None,
        remove: Iterable[str] | None = None,
    ) -> str:
        """Return the query string for a link on this page.

        Two parameters apply only to the current results: the job id at which the list
        starts, and the flag that forces a substring search. Pagination links keep them.
        All other links drop them, and so start a fresh search.
        """
        if new_params and new_params.keys() <= {PAGE_VAR, ALL_VAR}:
            new_params = {**self.continuation_params, **new_params}
        return super().get_query_string(new_params, remove)

    def get_queryset(
        self, request: HttpRequest, exclude_parameters: list[str | None] | None = None
    ) -> QuerySet[Any]:
        self.can_view_summaries = self.model_admin.has_summary_permission(request)
        self.continuation_params = {
            key: request.GET[key]
            for key in (START_ID_VAR, SUBSTRING_VAR)
            if key in request.GET
        }
        for key in self.continuation_params:
            # A new search or filter must start afresh. Remove this parameter (the job
            # id to start at, or the substring search flag), or Django would copy it
            # into the search form and the filter links.
            self.params.pop(key, None)
            self.filter_params.pop(key, None)
        for key in FINISH_TIME_QUERY_PARAMS:
            # Ignore dates that the user left blank in the "finished between" form.
            if self.params.get(key) == "":
                del self.params[key], self.filter_params[key]
        self.error_filter = ErrorFilter(
            request.GET.get("error", ""), request.GET.get("message", "")
        )
        # Hide the search term from Django so that it doesn't run its own search.
        # _find_matching_ids() does the search instead.
        search_term, self.query = self.query, ""
        try:
            rows = super().get_queryset(request, exclude_parameters)
        except job_range.InvalidTimeParameter as error:
            # Show the error message here, since Django only redirects to the unfiltered
            # list without an explanation.
            self.model_admin.message_user(request, str(error), messages.ERROR)
            raise
        finally:
            self.query = search_term
        self.id_range = IdRange(
            oldest_first=get_ordering(rows)[:1] in (("id",), ("pk",))
        )
        self._parse_start_id_and_period(self.continuation_params.get(START_ID_VAR, "0"))
        rows = self._filter_by_dispatch_period(rows)
        if not (search_term.strip() or self.period or self.get_filters_params()):
            return self.id_range.filter_jobs(rows)
        can_view_data = self.model_admin.has_see_arguments_permission(request)
        ids = self._find_matching_ids(rows, search_term, can_view_data)
        self.is_truncated = len(ids) > base.MAX_LISTED_JOBS
        self.matching_ids = ids[: base.MAX_LISTED_JOBS]
        rows = db.force_primary_key(rows)
        matching = rows.filter(pk__in=self.matching_ids)
        # Give the paginator the queryset without the id filter, and the matching ids as
        # a separate list. It can then filter by just one page of ids. Filtering by both
        # all ids and one page of ids would make PostgreSQL read all jobs of a queue.
        matching.rows_and_ids = rows, self.matching_ids  # type: ignore[attr-defined]
        # Attach the ChangeList, so that an action's confirmation page can go on
        # with the matching jobs that its first part leaves out.
        matching.changelist = self  # type: ignore[attr-defined]
        return matching

    def _find_matching_ids(
        self, rows: QuerySet[Job], search_term: str, can_view_data: bool
    ) -> list[int]:
        """Return the ids of the jobs that match the filters and the search, in list order."""
        if search_term.strip() and SUBSTRING_VAR not in self.continuation_params:
            scope = job_search.search_exact(rows, search_term, self.id_range)
            ids = self._read_ids(rows, scope)
            # A search that continues among exact matches must not widen to other jobs.
            if ids or (self.start_id and scope.candidate_ids):
                self.search_has_exact_matches = True
                return ids
        jobs = Job._base_manager.using(rows.db).order_by()
        index_filters = self._get_indexable_filters()
        # Work out whether an index covers all of the list's filters.
        filter_count = len(index_filters) - index_filters.count(None)
        has_no_other_filters = not (
            search_term.strip() or self.period or self.error_filter
        ) and filter_count == len(self.get_filters_params())
        scope = job_range.build_search_scope(
            jobs, index_filters, self.id_range, has_no_other_filters
        )
        if not search_term.strip():
            ids = self._read_ids(rows, scope)
            is_pending = index_filters.state or index_filters.status == Status.PENDING
            is_unindexed = "task" in self.params or "share" in self.params
            if is_pending and is_unindexed and not self.error_filter:
                return scope.add_sampled_matches(
                    rows, ids, index_filters.queue, base.MAX_LISTED_JOBS
                )
            return ids
        self.search_skipped_job_arguments = not can_view_data
        search = JobSearch(search_term, in_arguments=can_view_data)
        found = [
            job_search.search_substring(rows, part, scope) for part in search.parts
        ]
        if search.error_filter:
            with_errors = job_range.build_search_scope(
                jobs, index_filters._replace(has_error=True), self.id_range, False
            )
            found.append(
                job_search.search_errors(rows, search.error_filter, with_errors)
            )
        matches = [pk for result in found for pk in result.matched_ids]
        return self._read_ids(rows, job_search.combine_searches(matches, *found))

    def _read_ids(self, rows: QuerySet[Job], scope: SearchScope) -> list[int]:
        """Return the ids of the matching jobs in `scope`, and remember how far it reached."""
        if self.error_filter:
            scope = job_search.search_errors(rows, self.error_filter, scope)
        self.search_scope = scope
        return scope.find_matching_ids(rows, base.MAX_LISTED_JOBS)

    def get_results(self, request: HttpRequest) -> None:
        if self.query and self.matching_ids:
            # Clamp the page number. The search has a time limit, so it may find fewer
            # results than in the request that rendered the page links.
            pages = math.ceil(len(self.matching_ids) / self.list_per_page)
            self.page_num = min(self.page_num, pages)
        super().get_results(request)
        if self.matching_ids is None:
            self.is_truncated = self.paginator.is_truncated

    # --- Choosing the range of ids to search

    def _parse_start_id_and_period(self, text: str) -> None:
        """Read from the URL the job id at which the list starts and the selected date, if any.

        `text` is the job id. The range of ids to search is narrowed to start there.
        """
        try:
            self.start_id = int(text)
            if not 0 <= self.start_id <= job_search.MAX_JOB_ID:
                raise ValueError
            if DISPATCHED_VAR in self.params:
                self.period = job_periods.CalendarPeriod.parse(
                    self.params[DISPATCHED_VAR]
                )
        except ValueError as error:
            raise IncorrectLookupParameters from error
        if self.start_id and self.id_range.oldest_first:
            self.id_range = self.id_range.intersect(low=self.start_id)
        elif self.start_id:
            self.id_range = self.id_range.intersect(high=self.start_id + 1)

    def _filter_by_dispatch_period(self, rows: QuerySet[Job]) -> QuerySet[Job]:
        """Filter to the jobs dispatched in the selected year, month, day or hour, if any.

        Also narrow `id_range` to the ids of that period.
        """
        if self.period is None:
            return rows
        jobs = Job._base_manager.using(rows.db)
        self.id_range = self.id_range.intersect(
            *job_periods.get_job_id_range_for_period(jobs, self.period)
        )
        start, end = self.period.get_utc_bounds()
        return rows.filter(created_at__gte=start, created_at__lt=end)

    def _get_indexable_filters(self) -> IndexableJobFilters:
        """Return the active filters that an index can help with."""
        filters = {
            name: self.filter_params[key][0]
            for key, name in _FILTER_FIELDS_BY_QUERY_PARAM.items()
            if len(self.filter_params.get(key, ())) == 1
        }
        if filters.get("status") not in Status.values:
            filters.pop("status", None)
        return IndexableJobFilters(**filters, has_error=bool(self.error_filter) or None)

    # --- Template context

    @property
    def incomplete_result_notices(self) -> list[str]:
        """Notices for the user if the list is truncated or the search was incomplete."""
        notes = []
        if self.is_truncated and self.id_range.oldest_first:
            text = _("Only the oldest %(count)d jobs are listed.")
            notes.append(text % {"count": self.result_count})
        elif self.is_truncated:
            text = _("Only the newest %(count)d jobs are listed.")
            notes.append(text % {"count": self.result_count})
        if (
            self.search_scope is not None
            and self.search_scope.last_searched_id is not None
            and not self.is_truncated
        ):
            params = {
                "count": f"{self.search_scope.searched_count:,}",
                "last": self.search_scope.last_searched_id,
            }
            if self.id_range.oldest_first:
                text = _("Searched %(count)s jobs, up to job %(last)d.")
            else:
                text = _("Searched %(count)s jobs, down to job %(last)d.")
            if self.can_view_summaries:
                notes.append(text % params)
            notes.append(_("More jobs may match."))
        if self.search_skipped_job_arguments:
            notes.append(
                _(
                    "Arguments and error messages were not searched: you don't have "
                    "permission to view them."
                )
            )
        filters = self._get_indexable_filters()
        if filters.state == PendingState.READY:
            paused = Queue.objects.using(self.queryset.db).paused()
            has_pause = (
                filters.queue in PausedQueues(paused)
                if filters.queue
                else paused.exists()
            )
            if has_pause:
                notes.append(_("Due jobs of paused queues are listed under “Paused”."))
        if (
            filters.state in (PendingState.READY, PendingState.BLOCKED)
            and LimitKey.objects.using(self.queryset.db).paused().exists()
        ):
            notes.append(
                _("Due jobs of paused tasks and keys are listed under “Paused”.")
            )
        return notes

    @property
    def continue_search_url(self) -> str | None:
        """The URL for the "Continue the search" link, or None if all jobs have been covered."""
        last = self._get_last_covered_job_id()
        if last is None:
            return None
        step = 1 if self.id_range.oldest_first else -1
        is_substring = self.query.strip() and not self.search_has_exact_matches
        mode = {SUBSTRING_VAR: ""} if is_substring else {}
        return self.get_query_string({START_ID_VAR: last + step, **mode})

    def get_ids_found_early(self) -> set[int]:
        """Return the matches from an index that a continued search will reach again."""
        if not self.matching_ids or (last := self._get_last_covered_job_id()) is None:
            return set()
        if self.id_range.oldest_first:
            return {pk for pk in self.matching_ids if pk > last}
        return {pk for pk in self.matching_ids if pk < last}

    @property
    def substring_search_url(self) -> str | None:
        """The URL that repeats the search as a substring search.

        None if the search found no exact matches, since it then already fell back to
        substrings.
        """
        return (
            self.get_query_string({SUBSTRING_VAR: ""})
            if self.search_has_exact_matches
            else None
        )

    @property
    def list_start_url(self) -> str | None:
        """The URL of the start of the list, or None if the list already starts there."""
        return self.get_query_string() if self.start_id else None

    def _get_last_covered_job_id(self) -> int | None:
        """Return the id of the last job that was listed or searched, for the "Continue" link.

        Return None if there are no further jobs to list or search.
        """
        if self.matching_ids is None:
            if not self.is_truncated:
                return None
            return self.queryset.values_list("pk", flat=True)[
                self.result_count - 1 : self.result_count
            ].first()
        ends = self.matching_ids[-1:] if self.is_truncated else []
        if (
            self.search_scope is not None
            and self.search_scope.last_searched_id is not None
        ):
            ends.append(self.search_scope.last_searched_id)
        # The list can end early for two reasons: it has too many results, or the search
        # stopped before the end of the table. If both happened, use the job id that
        # comes first in the list's order, so that continuing from there skips no job.
        return self.id_range.filter_and_sort(ends)[0] if ends else None

    @property
    def filter_shortcuts(self) -> Iterator[dict[str, Any]]:
        """Links to the most common filters, shown above the list."""
        # More links would take another line. The sidebar offers these states too.
        omitted = (PendingState.SLEEPING, PendingState.AWAITS_SIGNAL)
        states = [state for state in PendingState if state not in omitted]
        for choice in (Status.FAILED, Status.RUNNING, *states):
            key = "state" if isinstance(choice, PendingState) else "status__exact"
            params_to_remove = [
                "state",
                "status",
                *(() if choice is Status.FAILED else FINISH_TIME_QUERY_PARAMS),
            ]
            yield {
                "label": choice.label,
                "link": self.get_query_string({key: choice.value}, params_to_remove),
                "is_selected": self.params.get(key) == choice,
            }

    @property
    def finish_time_form_context(self) -> dict[str, Any]:
        """Template context for the form that filters jobs by their finish time.

        It contains the two times currently entered. It also contains the URL's other
        parameters, so that submitting the form keeps the other filters.
        """
        times = {
            key: job_range.parse_url_datetime(self.params[key]).strftime(
                "%Y-%m-%dT%H:%M"
            )
            for key in FINISH_TIME_QUERY_PARAMS
            if key in self.params
        }
        preserved_params = [
            pair
            for pair in self.params.items()
            if pair[0] not in (*FINISH_TIME_QUERY_PARAMS, "state")
        ]
        return {
            **times,
            "preserved_params": preserved_params,
            "zone": timezone.get_current_timezone_name(),
        }

    @cached_property
    def date_hierarchy_links(self) -> dict[str, Any]:
        """Context for the date hierarchy, in the format of Django's date_hierarchy tag."""
        if not self.can_view_summaries:
            return {"show": False}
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
            value.astimezone(zone).replace(tzinfo=None) for value in times
        )
        parent, subperiods = job_periods.get_date_hierarchy_choices(
            self.period, first, last
        )
        back = None
        if self.period is not None:
            back = {
                "link": self._get_period_url(parent),
                "title": parent.title if parent else _("All dates"),
            }
        choices = [
            {"title": value.title, "link": self._get_period_url(value)}
            for value in subperiods
        ]
        if self.period is not None and not choices:
            choices = [{"title": self.period.title}]
        return {
            "show": True,
            "back": back,
            "choices": choices,
            "field_name": cast(Any, Job._meta.get_field("created_at")).verbose_name,
        }

    def _get_period_url(self, period: job_periods.CalendarPeriod | None) -> str:
        new_params = {DISPATCHED_VAR: None if period is None else str(period)}
        return self.get_query_string(new_params)
