"""Give all pages of this app their base: lists that stay quick, of rows that nothing edits.

The list of jobs counts only its newest rows, so its cost does not grow with the table.
"""

import logging
from collections.abc import Callable, Collection, Iterable
from typing import TYPE_CHECKING, Any, cast
from urllib.parse import urlencode

import django
from django.contrib import admin
from django.contrib.admin.helpers import ActionForm
from django.contrib.admin.options import IncorrectLookupParameters
from django.contrib.admin.utils import flatten_fieldsets, quote
from django.contrib.admin.views.main import ChangeList
from django.core.paginator import Paginator
from django.db import DatabaseError, router
from django.db.models import Model, QuerySet
from django.http import HttpRequest
from django.urls import reverse
from django.utils.functional import cached_property

from django_leasequeue.fields import NOW
from django_leasequeue.jobs.obstacles import Obstacle
from django_leasequeue.models import Job, Queue, Schedule, Worker

# Rows of the list of jobs: a hundred pages, the last of which is still read in milliseconds.
MOST = 10_000
# Whether Django marks up breadcrumbs as a list: see this app's template of them.
HAS_LIST_OF_CRUMBS = django.VERSION >= (6, 1)
logger = logging.getLogger("django_leasequeue.admin")


class NewestPaginator(Paginator):  # type: ignore[type-arg]
    """Pages over the first rows of a list; how many there are beyond is not counted."""

    @cached_property
    def count(self) -> int:
        """How many rows there are, at most MOST."""
        return min(self._counted, MOST)

    @property
    def is_cut(self) -> bool:
        """Whether there are rows that no page shows."""
        return self._counted > MOST

    @cached_property
    def _counted(self) -> int:
        # By key: reading the table in its physical order would pass all deleted rows.
        rows = cast(QuerySet[Any], self.object_list).order_by("-pk").values("pk")
        return rows[: MOST + 1].count()


class NarrowList(ChangeList):
    """A list that fetches only the columns it shows."""

    model_admin: "ReadOnlyAdmin"  # pyright: ignore[reportIncompatibleVariableOverride]

    def get_queryset(
        self, request: HttpRequest, exclude_parameters: list[str | None] | None = None
    ) -> QuerySet[Any]:
        rows = super().get_queryset(request, exclude_parameters)
        return rows.only(*self.model_admin.listed_fields)


class ThemedActionForm(ActionForm):
    """Django's form of actions, with what django-unfold needs to show its button."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.fields["action"].widget.attrs["x-model"] = "action"


class ReadOnlyAdmin(admin.ModelAdmin):  # type: ignore[type-arg]
    """Rows that only the queue itself writes: shown, and nothing else."""

    # The columns that the list needs.
    listed_fields: tuple[str, ...] = ()
    # Columns that no address may filter by: users could guess what they may not see.
    hidden: Collection[str] = ()
    # It counts all rows, as many as an action on all of them changes.
    paginator = Paginator
    # Both would count the whole table.
    show_full_result_count = False
    show_facets = admin.ShowFacets.NEVER
    actions: Any = None
    action_form = ThemedActionForm

    class Media:
        css = {"all": ["leasequeue/admin.css"]}

    def has_add_permission(self, request: HttpRequest) -> bool:
        """Return False: a dispatch makes jobs, and a worker makes its own row."""
        return False

    def has_change_permission(self, request: HttpRequest, obj: Any = None) -> bool:
        """Return False: a change by hand would not respect the lease."""
        return False

    def has_delete_permission(self, request: HttpRequest, obj: Any = None) -> bool:
        """Return False; JobAdmin deletes jobs by an action of its own."""
        return False

    def get_readonly_fields(self, request: HttpRequest, obj: Any = None) -> Any:
        return flatten_fieldsets(self.fieldsets or ())

    def lookup_allowed(self, lookup: str, value: str, request: HttpRequest) -> bool:
        is_hidden = lookup.partition("__")[0] in self.hidden
        return not is_hidden and super().lookup_allowed(lookup, value, request)

    def get_queryset(self, request: HttpRequest) -> QuerySet[Any]:
        """Return the rows with `read_at`, the database's time at which each was read.

        From the database where they are written: a replica may be late, and what the user does is
        meant for what the page shows.
        """
        rows = super().get_queryset(request).annotate(read_at=NOW)
        return rows.using(router.db_for_write(self.model))

    def get_changelist(self, request: HttpRequest, **kwargs: Any) -> type[ChangeList]:
        return NarrowList

    def get_changelist_instance(self, request: HttpRequest) -> ChangeList:
        """Return the list with its rows read.

        If the database or its driver refuses, such as for a filter in the address whose value makes
        no sense to it, or a missing table, the user gets Django's page about that.
        """
        try:
            changes = super().get_changelist_instance(request)
            len(changes.result_list)
        except (DatabaseError, OverflowError) as error:
            logger.exception(
                "Could not load the list of %s.", self.opts.verbose_name_plural
            )
            raise IncorrectLookupParameters from error
        return changes

    def change_each(
        self,
        request: HttpRequest,
        rows: Iterable[Any],
        change: Callable[[Any], Any],
        logged: str,
        told: Any,
    ) -> None:
        """Change each row, log those that have changed, and tell the user how many."""
        changed = [row for row in rows if change(row)]
        for row in changed:
            self.log_change(request, row, logged)
        self.message_user(request, told % {"count": len(changed)})


class Links:
    """Addresses in the site that shows the page; "" of what the user can't open there."""

    def __init__(self, site: admin.AdminSite, request: HttpRequest) -> None:
        self._name = site.name
        self._may = {
            model
            for model in (Job, Queue, Schedule, Worker)
            if site.is_registered(model)
            and site.get_model_admin(model).has_view_permission(request)
        }

    def list(self, model: type[Model], **query: Any) -> str:
        """The list of a model."""
        if model not in self._may:
            return ""
        url = reverse(f"{self._name}:leasequeue_{model._meta.model_name}_changelist")
        return f"{url}?{urlencode(query)}" if query else url

    def page(self, model: type[Model], pk: Any) -> str:
        """The page of a row."""
        if model not in self._may:
            return ""
        name = f"{self._name}:leasequeue_{model._meta.model_name}_change"
        return reverse(name, args=[quote(pk)])


def of_admin(request: HttpRequest) -> str:
    """Return the origin that is stored in rows which this user changes."""
    return f"admin: {request.user.get_username()}"


def may(request: HttpRequest, permission: str) -> bool:
    """Whether this user has a permission, written as in "leasequeue.cancel_job"."""
    user: Any = request.user  # of the project's own model
    return user.has_perm(permission)


if TYPE_CHECKING:
    from django_leasequeue.history import StepWithHead, TimedJob
    from django_leasequeue.tasks.redaction import Redaction

    class JobRow(TimedJob):
        """For type checkers: a job with what the admin's queryset, `display` and its page add."""

        may_be_seen: bool
        redaction: Redaction | None
        newest_steps: list[StepWithHead]
        last_error: str
        worker_is_live: bool
        obstacles: list[Obstacle]
else:
    JobRow = Job
