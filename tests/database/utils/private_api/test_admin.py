"""The undocumented hooks and attributes of Django's admin mean what the package assumes."""

from unittest import mock

import pytest
from django import forms
from django.contrib import admin
from django.contrib.admin.helpers import ACTION_CHECKBOX_NAME, ActionForm
from django.contrib.admin.models import CHANGE, LogEntry
from django.contrib.admin.options import IncorrectLookupParameters
from django.contrib.admin.utils import flatten_fieldsets, quote, unquote
from django.contrib.admin.views.main import ALL_VAR, PAGE_VAR, SEARCH_VAR, ChangeList
from django.contrib.auth.models import User
from django.core.paginator import EmptyPage, Paginator

from django_leasequeue.models import Queue
from django_leasequeue.utils.private_api.framework import get_model_admins

pytestmark = pytest.mark.core


@pytest.fixture
def get(rf):
    """Return a function that builds a superuser's request with the given query."""
    user = User.objects.create(username="ann", is_staff=True, is_superuser=True)

    def get(**query):
        request = rf.get("/", query)
        request.user = user
        return request

    return get


def spy_on(owner, name):
    return mock.patch.object(
        owner, name, autospec=True, side_effect=getattr(owner, name)
    )


def test_change_list_calls_its_hooks_and_sets_its_attributes(get):
    class PlainAdmin(admin.ModelAdmin):
        list_per_page, ordering, search_fields = 1, ["name"], ["name"]

    model_admin = PlainAdmin(Queue, admin.site)
    queues = [Queue.objects.create(name=name) for name in ("a1", "a2", "b")]
    request = get(**{SEARCH_VAR: "a", PAGE_VAR: "2", "name__gt": "0"})
    with (
        spy_on(PlainAdmin, "get_changelist_instance") as get_instance,
        spy_on(ChangeList, "get_filters_params") as get_filters_params,
        spy_on(ChangeList, "get_results") as get_results,
    ):
        changes = model_admin.changelist_view(request).context_data["cl"]
    assert get_instance.called and get_filters_params.called and get_results.called
    assert (changes.query, changes.page_num) == ("a", 2)
    assert changes.filter_params["name__gt"] == ["0"]
    assert list(changes.root_queryset) == queues and list(changes.result_list) == [
        queues[1]
    ]
    assert (changes.result_count, changes.full_result_count) == (2, 3)
    assert changes.multi_page and changes.can_show_all
    assert changes.get_query_string({PAGE_VAR: 3}, ["name"]) == "?p=3&q=a"
    assert (
        len(model_admin.get_changelist_instance(get(**{ALL_VAR: ""})).result_list) == 3
    )
    with pytest.raises(IncorrectLookupParameters):
        model_admin.get_changelist_instance(get(missing="1"))

    # The list of queues replaces get_results(), so it has to set the same attributes.
    replaced = admin.site.get_model_admin(Queue).get_changelist_instance(get())
    original = model_admin.get_changelist_instance(get())
    assert vars(original).keys() <= vars(replaced).keys()


def test_forms_and_paginators_call_their_hooks():
    class UpperField(forms.CharField):
        def prepare_value(self, value):
            return value.upper()

    class NameForm(forms.Form):
        name = UpperField(initial="mail")

    form = NameForm(prefix="queue")
    assert form["name"].value() == "MAIL"
    assert form["name"].html_name == form.add_prefix("name") == "queue-name"
    paginator = Paginator("abc", 2)
    assert paginator.validate_number("2") == 2
    with pytest.raises(EmptyPage):
        paginator.validate_number(3)


def test_model_admin_calls_its_hooks(get):
    class PlainAdmin(admin.ModelAdmin):
        fields = ["name"]

    model_admin, request = PlainAdmin(Queue, admin.site), get()
    queue = Queue.objects.create(name="mail")
    with (
        spy_on(PlainAdmin, "get_object") as get_object,
        spy_on(PlainAdmin, "render_change_form") as render,
    ):
        model_admin.change_view(request, str(queue.pk))
    assert get_object.call_args.args[2] == str(queue.pk)
    assert render.call_args.args[2]["original"] == queue
    assert model_admin.get_model_perms(request)["add"] is True
    assert model_admin.response_post_save_add(request, queue).url.endswith("/queue/")

    model_admin.log_change(request, queue, "first")
    LogEntry.objects.log_actions(request.user.pk, [queue], CHANGE, "second")
    entries = LogEntry.objects.filter(object_id=queue.pk, action_flag=CHANGE)
    assert {entry.change_message for entry in entries} == {"first", "second"}

    assert admin.site.is_registered(Queue) and not admin.site.is_registered(LogEntry)
    assert model_admin.action_form is ActionForm
    assert f'name="{ACTION_CHECKBOX_NAME}"' in model_admin.action_checkbox(queue)
    assert flatten_fieldsets([(None, {"fields": ["a", ("b", "c")]})]) == ["a", "b", "c"]
    assert "/" not in quote("a/b") and unquote(quote("a/b")) == "a/b"


def test_all_sites_has_every_admin_site():
    site = admin.AdminSite(name="second")
    site.register(Queue)
    expected = {one.get_model_admin(Queue) for one in (site, admin.site)}
    assert expected <= {*get_model_admins(Queue)}
