"""The admin takes, shows and links rows and records."""

import re
from dataclasses import dataclass
from html import unescape

import pytest
from django.contrib import admin
from django.contrib.auth.models import Group, User
from django.contrib.sessions.models import Session
from django.urls import path
from django.utils import timezone

from django_leasequeue import every
from django_leasequeue.admin import JobAdmin, row_links
from django_leasequeue.models import Job, Schedule
from django_leasequeue.testing import run_jobs
from tests.admin.action_requests import grant_permissions
from tests.admin.actions.test_job_actions import change_form_data
from tests.admin.dispatch.test_dispatch_page import DISPATCH, errors, submit
from tests.admin.pages import JOBS, get_job_page, page, page_queries, search_results
from tests.admin.schedules.test_schedule_admin import (
    add_schedule,
    form_errors,
    schedule_form_data,
    schedule_url,
)
from tests.models import Effect
from tests.support.job_rows import temporary_task

pytestmark = pytest.mark.django_db(databases=["default", "other"])
site = admin.AdminSite(name="second")
site.register(Job, JobAdmin)
site.register([Group, Session])
urlpatterns = [path("admin/", admin.site.urls), path("second/", site.urls)]


@dataclass
class Page:
    number: int
    size: int = 50


class GroupRouter:
    def __init__(self, read, write):
        self.read, self.write = read, write

    def db_for_read(self, model, **hints):
        return self.read if model is Group else None

    def db_for_write(self, model, **hints):
        return self.write if model is Group else None


def notify(group: Group, page: Page | None = None, copy_to: list[Group] = (), note=""):
    return repr([group, page, *copy_to])


@pytest.fixture
def task():
    with temporary_task(notify, name="tests.notify") as task:
        yield task


@pytest.fixture
def group():
    return Group.objects.create(pk=7, name="staff")


def get_links(html):
    blocks = "".join(re.findall(r"<pre>.*?</pre>", html, re.S))
    links = re.findall(r'<a href="(.*?)">(.*?)</a>', blocks)
    return [(url, unescape(text)) for url, text in links]


# Starting a task


def test_form_shows_the_notation_and_reads_no_row(admin_client, task):
    url = f"{DISPATCH}?task={task.name}"
    html = unescape(page(admin_client, url))
    assert '<input type="text" name="arg-group"' in html
    assert "Enter the primary key of a row of auth.Group." in html
    assert 'such as Page({"number": …, "size": …}).' in html
    assert "such as [auth.Group(42)]." in html
    assert not [sql for sql in page_queries(admin_client, url) if "auth_group" in sql]


def test_task_gets_the_entered_values(client, user, task, group):
    """As with a raw id field, the user needs no permission for the model."""
    grant_permissions(user, "dispatch_job")
    values = {"page": 'Page({"number": 2})', "copy_to": '[auth.group( "7" )]'}
    submit(client, task, {"group": " 7 ", **values})
    assert run_jobs()[0].job.result == repr([group, Page(2), group])


@pytest.mark.server
@pytest.mark.parametrize(
    ("name", "text", "message"),
    [
        ("group", "8", "No auth.Group with this primary key was found."),
        ("group", "9" * 30, "No auth.Group with this primary key was found."),
        ("group", "7.5", "must be an integer"),
        ("page", '{"number": 2}', 'must be written like Page({"number": …'),
        ("page", 'Page({"size": 2})', "missing a required argument: 'number'"),
        ("page", 'Page({"number": "2"})', "The field 'number' of argument 'page'"),
        ("page", 'Page({"number": 2,})', "a mistake at line 1, column 18. Enter JSON"),
        ("copy_to", "[7]", "must be written like auth.Group(42)."),
        ("copy_to", "[auth.Group(7), auth.Group(8)]", "auth.Group(8), which can't"),
    ],
)
def test_invalid_value_is_a_field_error(admin_client, task, group, name, text, message):
    found = errors(submit(admin_client, task, {"group": "7", name: text}))
    assert [*found] == [f"arg-{name}"] and message in found[f"arg-{name}"]
    assert not Job.objects.exists()


@pytest.mark.server
def test_key_that_the_database_rejects_is_a_field_error(admin_client):
    def function(session: Session): ...

    with temporary_task(function, name="tests.end") as task:
        found = errors(submit(admin_client, task, {"session": "a\0"}))
        assert "was found" in found["arg-session"]
        args = '[sessions.Session("a\\u0000")]'
        html = add_schedule(admin_client, task=task.name, args=args)
        assert "be found" in form_errors(html)


def test_dict_with_numbers_as_keys(admin_client):
    def book(counts: dict[int, int]):
        return repr(counts)

    with temporary_task(book, name="tests.book") as task:
        found = errors(submit(admin_client, task, {"counts": '{"7": 2}'}))
        assert "written like dict([[key, value], …])" in found["arg-counts"]
        submit(admin_client, task, {"counts": "dict([[7, 2]])"})
        add_schedule(admin_client, task=task.name, args="[dict([[8, 3]])]")
        Schedule.objects.filter(task=task.name).run_now()
        assert [run.job.result for run in run_jobs()] == ["{7: 2}", "{8: 3}"]


def test_optional_polymorphic_and_variable_parameters(admin_client, group):
    def function(a: Group | None, b: Group | Effect, *c: Group, **d: Group):
        return repr([a, b, c, d])

    with temporary_task(function, name="tests.kinds") as task:
        html = unescape(page(admin_client, f"{DISPATCH}?task={task.name}"))
        assert "such as auth.Group(42), tests.Effect(42)." in html
        assert 'such as {"name": auth.Group(42)}.' in html
        found = errors(submit(admin_client, task, {"a": "7", "b": "7", "c": "[7]"}))
        assert [*found] == ["arg-b", "arg-c"]
        row = "auth.Group(7)"
        values = {"b": row, "c": f"[{row}]", "d": f'{{"e": {row}}}'}
        submit(admin_client, task, values, **{"none-a": "on"})
        assert run_jobs()[0].job.result == repr([None, group, (group,), {"e": group}])


def test_row_that_a_router_keeps_elsewhere(admin_client, task, group, settings):
    settings.DATABASE_ROUTERS = [GroupRouter("other", "other")]
    assert "arg-group" in errors(submit(admin_client, task, {"group": "7"}))
    other = Group.objects.create(pk=7, name="other")
    submit(admin_client, task, {"group": "7"})
    assert run_jobs()[0].job.result == repr([other, None])


def test_hidden_key_is_not_shown_again(admin_client):
    with temporary_task(notify, name="tests.hide", redact=["group", "copy_to"]) as task:
        values = {"group": "987654x", "copy_to": "[auth.Group(987654)]"}
        response = submit(admin_client, task, values)
    assert len(errors(response)) == 2 and "987654" not in response.text


# Changing arguments


def test_change_form_keeps_the_values(admin_client, task, group):
    other = Group.objects.using("other").create(name="other")
    job = task.dispatch(group, Page(2), [other]).job
    url = f"{JOBS}{job.pk}/modify/"
    html = page(admin_client, url)
    for args, message in [
        ("[7]", "must be written like auth.Group(42)"),
        ("[auth.Group(8)]", "be found"),
        ("[auth.Group(7), Page({})]", "missing a required argument"),
    ]:
        response = admin_client.post(url, change_form_data(html, args=args))
        assert message in form_errors(response.text)
    admin_client.post(url, change_form_data(html, kwargs='{"note": 1}'))
    changed = Job.objects.get()
    assert (changed.args, changed.kwargs) == (job.args, {"note": 1})


def test_schedule_form_keeps_the_values(admin_client, task, group):
    args = '[auth.Group(7), Page({"number": 2, "size": 50})]'
    for invalid, message in [
        ("[7]", "must be written like auth.Group(42)"),
        ("[auth.Group(8)]", "be found"),
        ("[auth.Group(7), Page({})]", "missing a required argument"),
    ]:
        html = add_schedule(admin_client, task=task.name, args=invalid)
        assert message in form_errors(html)
    add_schedule(admin_client, task=task.name, args=args)
    schedule = Schedule.objects.get()
    assert args in unescape(page(admin_client, schedule_url(schedule)))
    data = schedule_form_data(task=task.name, args=args, kwargs='{"note": 1}')
    assert admin_client.post(schedule_url(schedule), data).status_code == 302
    Schedule.objects.all().run_now()
    assert run_jobs()[0].job.result == repr([group, Page(2)])


# Showing arguments


def test_list_shows_and_finds_the_values(admin_client, task, group):
    job = task.dispatch(group, Page(2)).job
    html = unescape(page(admin_client, JOBS))
    assert 'group=auth.Group(7), page=Page({"number": 2, "size": 50})' in html
    for term in ("group=7", "auth.Group(7)", "args.page.number:2"):
        assert [*search_results(admin_client, term)] == [job], term


def test_row_links_to_its_page_and_text_stays_text(admin_client, task, group):
    note = '<b>" auth.Group(7) \\'
    html = get_job_page(admin_client, task.dispatch(group, note=note).job)
    assert get_links(html) == [("/admin/auth/group/7/change/", "auth.Group(7)")]
    assert "&lt;b&gt;" in html and "staff" not in html


@pytest.mark.urls(__name__)
def test_link_quotes_the_key_and_stays_on_its_site(admin_client, admin_user):
    def function(session: Session, user: User, effect: Effect): ...

    session = Session.objects.create(pk='a/_")<', expire_date=timezone.now())
    with temporary_task(function, name="tests.end") as task:
        job = task.dispatch(session, admin_user, Effect.objects.create()).job
        html = page(admin_client, f"/second/leasequeue/job/{job.pk}/change/")
    [(url, text)] = get_links(html)
    assert text == r'sessions.Session("a/_\")<")' and url.startswith("/second/")
    assert admin_client.get(url).context["original"] == session


@pytest.mark.parametrize(
    ("permissions", "redact", "count"),
    [
        (["view_job_arguments", "view_group"], None, 1),
        (["view_job_arguments", "view_group"], "group", 0),
        (["view_job_arguments"], None, 0),
        (["view_group"], None, 0),
    ],
)
def test_link_needs_both_permissions(client, user, group, permissions, redact, count):
    grant_permissions(user, "view_schedule", *permissions)
    with temporary_task(notify, name="tests.hide", redact=redact) as task:
        job = task.dispatch(group).job
        schedule = Schedule.objects.put("s", task, every(seconds=60), args=[group])
        assert len(get_links(get_job_page(client, job))) == count
        assert len(get_links(page(client, schedule_url(schedule)))) == count


@pytest.mark.parametrize(
    ("routers", "pk"),
    [
        ([], 7),
        ([GroupRouter("other", "other")], 8),
        ([GroupRouter("replica", "default")], 7),
    ],
)
def test_link_leads_to_no_other_row(admin_client, task, group, settings, routers, pk):
    other = Group.objects.using("other").create(pk=8)
    job = task.dispatch(group, copy_to=[other]).job
    settings.DATABASE_ROUTERS = routers
    [(url, _)] = get_links(get_job_page(admin_client, job))
    assert url == f"/admin/auth/group/{pk}/change/"


def test_long_list_has_few_links_and_no_query(admin_client, admin_user):
    def function(groups: list[Group], user: User): ...

    groups = Group.objects.bulk_create(Group(pk=i, name=i) for i in range(1, 201))
    with temporary_task(function, name="tests.many") as task:
        job = task.dispatch(groups, admin_user).job
        links = get_links(get_job_page(admin_client, job))
        queries = page_queries(admin_client, f"{JOBS}{job.pk}/change/")
    assert len(links) == row_links.MAX_LINKED_ROWS + 1
    assert not [sql for sql in queries if "auth_group" in sql]
