"""List queues in the admin, and pause and resume them."""

import contextlib
from functools import partial
from typing import Any

from django import forms
from django.contrib import admin, messages
from django.contrib.admin.helpers import ACTION_CHECKBOX_NAME
from django.contrib.admin.views.main import SEARCH_VAR
from django.core.exceptions import ValidationError
from django.core.paginator import Paginator
from django.db import router
from django.db.models import QuerySet
from django.http import HttpRequest, HttpResponse
from django.template.response import TemplateResponse
from django.utils.translation import gettext_lazy as _
from django.utils.translation import ngettext_lazy

from django_leasequeue import time_formats
from django_leasequeue.admin import display
from django_leasequeue.admin.base import (
    HAS_LIST_OF_CRUMBS,
    MOST,
    NarrowList,
    ReadOnlyAdmin,
    may,
)
from django_leasequeue.admin.display import group
from django_leasequeue.db.bounded_reads import distinct
from django_leasequeue.jobs.queues import declared_queues, unknown_queues
from django_leasequeue.models import Job, Queue
from django_leasequeue.tasks import registry
from django_leasequeue.validation import LONGEST_QUEUE, check_queue

_times = partial(display.columns, Queue, time_formats.local_time)


class PauseForm(forms.ModelForm):  # type: ignore[type-arg]
    """Which queue to pause, and why."""

    # As it is typed: names compare exactly.
    name = forms.CharField(
        label=_("Name"),
        max_length=LONGEST_QUEUE,
        strip=False,
        required=True,
        widget=forms.TextInput({"list": "leasequeue-queues"}),
    )

    class Meta:
        model = Queue
        fields = ("name", "reason")

    def clean_name(self) -> str:
        """Refuse what can't be a queue's name, with the message of `Queue.objects.pause`."""
        name = self.cleaned_data["name"]
        try:
            return check_queue(name)
        except ValueError as error:
            raise ValidationError(str(error)) from error

    def validate_unique(self) -> None:
        """Nothing: a queue that has a row is paused like any other."""


def ask_for_reason(
    model_admin: ReadOnlyAdmin,
    request: HttpRequest,
    names: list[str],
    fields: list[tuple[str, str]],
) -> HttpResponse:
    """Ask why these queues are to be paused. The page posts `fields` back, with `reason`."""
    request.current_app = model_admin.admin_site.name
    context = {
        **model_admin.admin_site.each_context(request),
        "title": _("Pause a queue")
        if len(names) == 1
        else _("Pause the selected queues"),
        "opts": model_admin.opts,
        "has_list_of_crumbs": HAS_LIST_OF_CRUMBS,
        "names": names,
        "hidden_fields": fields,
        "form": forms.modelform_factory(Queue, fields=["reason"])(),
    }
    return TemplateResponse(request, "admin/leasequeue/queue/pause.html", context)


def known_queues(rows: QuerySet[Queue], search: str = "") -> list[Queue]:
    """Return the queues that a row, a job, a task or a setting names; paused ones first.

    A queue that was never paused has no row, and is an unsaved instance here.
    """
    # A web process need not have imported all tasks, and may not be able to.
    with contextlib.suppress(Exception):
        registry.autodiscover()
    of_jobs = distinct(Job._meta.db_table, "queue", MOST + 1, rows.db)
    known = {name: Queue(name=name) for name in declared_queues().union(of_jobs)}
    known.update((row.name, row) for row in rows)
    wanted = search.strip().casefold()
    found = [queue for name, queue in known.items() if wanted in name.casefold()]
    return sorted(found, key=lambda queue: (not queue.is_paused, queue.name))


class QueueList(NarrowList):
    """The list of all known queues, with or without a row."""

    def get_results(self, request: HttpRequest) -> None:
        queues = known_queues(self.root_queryset, self.query)
        self.paginator = Paginator(queues, self.list_per_page)
        self.result_list = self.paginator.get_page(self.page_num).object_list
        self.result_count = len(queues)
        self.multi_page = self.paginator.num_pages > 1
        self.can_show_all = self.show_full_result_count = False
        self.full_result_count = None
        self.show_admin_actions = True


class QueueAdmin(ReadOnlyAdmin):
    """Lists all known queues, and pauses and resumes them."""

    add_form_template = "admin/leasequeue/queue/pause.html"
    list_display = ("name", "state", "since", "paused_by", "reason", "resumed_by")
    listed_fields = (
        "name",
        "paused_at",
        "paused_by",
        "reason",
        "resumed_at",
        "resumed_by",
    )
    list_display_links = ("name",)
    sortable_by = ()
    search_fields = ("name",)
    form = PauseForm
    actions = ("pause", "resume")

    fieldsets = (
        group(None, ("name", "state")),
        group(_("Paused"), (*_times("paused_at"), "paused_by"), "reason"),
        group(_("Resumed"), (*_times("resumed_at"), "resumed_by")),
    )

    # --- Who may

    def has_pause_permission(self, request: HttpRequest) -> bool:
        """Whether the user may pause and resume."""
        return may(request, "leasequeue.pause_queue")

    def has_add_permission(self, request: HttpRequest) -> bool:
        """Whether the user may pause: to add a queue is to pause it."""
        return self.has_pause_permission(request)

    def has_view_permission(
        self, request: HttpRequest, obj: Queue | None = None
    ) -> bool:
        """Whether the user may see queues; all who may pause them may."""
        return super().has_view_permission(request, obj) or self.has_pause_permission(
            request
        )

    def has_delete_permission(
        self, request: HttpRequest, obj: Queue | None = None
    ) -> bool:
        """False for a paused queue: to delete its row would resume it unnoticed."""
        if obj is None or obj.is_paused or obj._state.adding:
            return False
        return admin.ModelAdmin.has_delete_permission(self, request, obj)

    def delete_model(self, request: HttpRequest, obj: Queue) -> None:
        """Remove the row, unless the queue was paused meanwhile."""
        rows = Queue.objects.using(obj._state.db)
        rows.filter(pk=obj.pk, paused_at__isnull=True).delete()

    def get_model_perms(self, request: HttpRequest) -> dict[str, bool]:
        """Keep the link "Add" off the start page and the sidebar: it would pause a queue."""
        return {**super().get_model_perms(request), "add": False}

    # --- To look

    def get_changelist(self, request: HttpRequest, **kwargs: Any) -> type[QueueList]:
        return QueueList

    def changelist_view(self, request: HttpRequest, extra_context: Any = None) -> Any:
        """Show the list, with "Pause a queue" in place of "Add queue"."""
        own = {
            "has_add_permission": False,
            "may_pause": self.has_pause_permission(request),
        }
        return super().changelist_view(request, {**own, **(extra_context or {})})

    def get_object(
        self, request: HttpRequest, object_id: str, from_field: str | None = None
    ) -> Queue | None:
        queues = known_queues(self.get_queryset(request))
        return next((queue for queue in queues if queue.name == object_id), None)

    @admin.display(description=_("state"))
    def state(self, queue: Queue) -> Any:
        """Whether it is paused."""
        return _("paused") if queue.is_paused else _("open")

    @admin.display(description=_("since"))
    def since(self, queue: Any) -> str:
        """How long it has been in that state, by the database's clock."""
        began = queue.paused_at or queue.resumed_at
        return display.EMPTY if began is None else display.age(began, queue.read_at)

    # --- To pause and resume

    @admin.action(description=_("Pause the selected queues"), permissions=["pause"])
    def pause(
        self, request: HttpRequest, queryset: QuerySet[Queue]
    ) -> HttpResponse | None:
        """Ask for the reason, then pause each that is not paused."""
        queues = self._selected(request)
        if "reason" not in request.POST:
            names = [queue.name for queue in queues]
            # In one field, since Django limits their number. No name has a comma.
            fields = [("action", "pause"), (ACTION_CHECKBOX_NAME, ",".join(names))]
            return ask_for_reason(self, request, names, fields)
        by, reason = request.user.get_username(), request.POST["reason"]
        self.change_each(
            request,
            queues,
            lambda queue: Queue.objects.pause(queue.name, by=by, reason=reason),
            "Paused.",
            ngettext_lazy(
                "%(count)d queue paused.", "%(count)d queues paused.", "count"
            ),
        )
        return None

    @admin.action(description=_("Resume the selected queues"), permissions=["pause"])
    def resume(self, request: HttpRequest, queryset: QuerySet[Queue]) -> None:
        """Resume each that is paused."""
        by = request.user.get_username()
        self.change_each(
            request,
            self._selected(request),
            lambda queue: Queue.objects.resume(queue.name, by=by),
            "Resumed.",
            ngettext_lazy(
                "%(count)d queue resumed.", "%(count)d queues resumed.", "count"
            ),
        )

    def _selected(self, request: HttpRequest) -> list[Queue]:
        """Return the queues of an action. Django's own queryset lacks those without a row."""
        queues = known_queues(
            self.get_queryset(request), request.GET.get(SEARCH_VAR, "")
        )
        if request.POST.get("select_across") == "1":
            return queues
        names = set(",".join(request.POST.getlist(ACTION_CHECKBOX_NAME)).split(","))
        return [queue for queue in queues if queue.name in names]

    # --- The page "Pause a queue", which takes the place of Django's "Add"

    def render_change_form(
        self, request: HttpRequest, context: dict[str, Any], *args: Any, **kwargs: Any
    ) -> HttpResponse:
        if context["original"] is None:
            queues = known_queues(self.get_queryset(request))
            context |= {
                "title": _("Pause a queue"),
                "has_list_of_crumbs": HAS_LIST_OF_CRUMBS,
                "form": context["adminform"].form,
                "suggested": [queue.name for queue in queues if not queue.is_paused],
            }
        return super().render_change_form(request, context, *args, **kwargs)

    def get_fieldsets(self, request: HttpRequest, obj: Queue | None = None) -> Any:
        if obj is None:
            return (group(None, "name", "reason"),)
        return self.fieldsets

    def get_readonly_fields(
        self, request: HttpRequest, obj: Queue | None = None
    ) -> Any:
        return () if obj is None else super().get_readonly_fields(request, obj)

    def save_model(
        self, request: HttpRequest, obj: Queue, form: Any, change: bool
    ) -> None:
        """Pause it, unless it is paused already, and say if its name may be misspelt."""
        by = request.user.get_username()
        if Queue.objects.pause(obj.name, by=by, reason=obj.reason):
            self.log_change(request, obj, "Paused.")
            text = _("The queue “%(name)s” was paused.")
            self.message_user(request, text % {"name": obj.name}, messages.SUCCESS)
        else:
            text = _("The queue “%(name)s” was already paused.")
            self.message_user(request, text % {"name": obj.name}, messages.WARNING)
        if _may_be_misspelt(obj.name):
            text = _(
                "No task, setting or job uses the queue “%(name)s”. Check the spelling."
            )
            self.message_user(request, text % {"name": obj.name}, messages.WARNING)

    def log_addition(self, request: HttpRequest, obj: Queue, message: Any) -> Any:
        """Nothing: see save_model()."""

    def response_add(
        self, request: HttpRequest, obj: Queue, post_url_continue: str | None = None
    ) -> HttpResponse:
        """Go back to the list; what there is to say is said."""
        return self.response_post_save_add(request, obj)


def _may_be_misspelt(name: str) -> bool:
    # A web process need not have imported all tasks, and may not be able to.
    with contextlib.suppress(Exception):
        registry.autodiscover()
        jobs = Job.objects.using(router.db_for_write(Queue))
        return bool(unknown_queues([name], jobs))
    return False
