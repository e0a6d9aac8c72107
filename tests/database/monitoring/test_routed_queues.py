"""Health checks follow a queue to its database, and empty reports name that database."""

import io
import json

import pytest
from asgiref.sync import async_to_sync
from django.contrib.messages import get_messages
from django.core.management import CommandError, call_command
from django.db import transaction
from django.urls import reverse

from django_leasequeue.admin.display import EMPTY_VALUE_DISPLAY
from django_leasequeue.models import Job, LimitKey
from django_leasequeue.monitoring import Limits
from django_leasequeue.tasks import registry
from django_leasequeue.views import HealthView
from tests.support.factories import make_worker
from tests.support.job_rows import temporary_task
from tests.support.settings.queue_router import QueueRouter
from tests.tasks import add

pytestmark = pytest.mark.django_db(databases=["default", "other"])
BOTH = ("--queue=mail", "--queue=default")
HINT = "The queue 'mail' is in the database 'other'. For its jobs, pass --database other.\n"


@pytest.fixture(autouse=True)
def unattended_mail(settings):
    registry.autodiscover()
    settings.DATABASE_ROUTERS = [QueueRouter()]
    with temporary_task(lambda: None, name="send", queue="mail") as send:
        yield send.dispatch().job


def run(*args):
    """Return a command's exit code, its output and its warnings."""
    code, out, err = 0, io.StringIO(), io.StringIO()
    try:
        call_command(*args, stdout=out, stderr=err)
    except CommandError as error:
        code = error.returncode
    return code, out.getvalue(), err.getvalue()


@pytest.mark.parametrize(
    "args, subjects",
    [
        (["--queue=mail"], ["other: Queue 'mail'"]),
        (BOTH, ["Queue 'default'", "other: Queue 'mail'"]),
        ([*BOTH, "--database=default"], ["Queue 'default'"]),
        ([], ["Queue 'default'", "other: Queue 'mail'"]),
        (["--database=default"], ["Queue 'default'"]),
    ],
)
def test_checkjobs_checks_each_queue_in_its_database(args, subjects):
    add.dispatch(1, 2)
    code, out, err = run("checkjobs", "--json", *args)
    report = json.loads(out)
    sentences = [problem["sentence"] for problem in report["problems"]]
    assert [text.partition(" has ready jobs")[0] for text in sentences] == subjects
    assert (code, report["figures"]["database"], err) == (1, "default", "")


def test_checkjobs_still_watches_the_jobs_that_stayed_behind():
    make_worker(using="other")
    add.dispatch(1, 2)
    assert run("checkjobs", "--queue=mail")[0] == 0
    Job.objects.update(queue="mail")
    assert run("checkjobs", "--queue=mail")[0] == 1


def test_checkjobs_reports_the_warnings_of_the_other_database():
    run("pausequeue", "--all", "--database=other")
    assert "Warning: other: " in run("checkjobs", "--queue=mail")[1]


@pytest.mark.parametrize("command", ["checkjobs", "jobs list"])
def test_routed_queue_that_no_task_declares_is_not_called_misspelt(
    command, monkeypatch
):
    routes = {"bulk": "other"}
    monkeypatch.setattr(QueueRouter, "db_for_queue", lambda _, name: routes.get(name))
    add.using(queue="bulk").dispatch(1, 2)
    assert "spelling" not in run(*command.split(), "--queue=bulk")[2]
    assert "spelling" in run(*command.split(), "--queue=blk")[2]


def test_host_needs_a_worker_in_only_one_of_the_databases():
    make_worker(host="web")
    make_worker(host="mailer", using="other")
    assert run("checkjobs", *BOTH) == (0, "No problems found.\n", "")
    hosts = ["web", "mailer", "gone"]
    assert [run("checkjobs", *BOTH, "--host", host)[0] for host in hosts] == [0, 0, 1]


def test_jobs_can_be_listed_if_the_router_names_an_unknown_database(monkeypatch):
    monkeypatch.setattr(QueueRouter, "db_for_queue", lambda self, queue: "otter")
    assert run("jobs", "list", "--queue=mail") == (0, "No job matches.\n", "")


@pytest.mark.parametrize("database, status", [(None, 503), ("default", 200)])
def test_health_view_follows_the_router(rf, admin_user, database, status):
    request = rf.get("/")
    request.user = admin_user
    view = HealthView.as_view(limits=Limits(queues=["mail"]), database=database)
    assert view(request).status_code == status


@pytest.mark.parametrize(
    "command",
    [
        "jobs list --queue=mail",
        "jobs stats --queue=mail",
        "jobs errors --queue=mail",
        "jobs cancel --queue=mail --yes",
        "jobs cancel --task=send --yes",
        "jobs list --task=send --queue=mail",
    ],
)
def test_command_keeps_its_database_and_names_the_other(command, unattended_mail):
    code, _, err = run(*command.split())
    assert (code, err) == (0, HINT)
    assert run(*command.split(), "--database=default")[2] == ""
    unattended_mail.refresh_from_db()
    assert unattended_mail.status == "pending"


def test_other_database_is_not_named_for_a_local_queue():
    assert run("jobs", "list", "--queue=default") == (0, "No job matches.\n", "")


def test_admin_names_the_database_unless_jobs_stayed_behind(admin_client):
    def get_row():
        response = admin_client.get(reverse("admin:leasequeue_queue_changelist"))
        [row] = [q for q in response.context["cl"].result_list if q.name == "mail"]
        mentions = response.content.decode().count("in database “other”")
        return mentions, str(row.figures["ready"])

    assert get_row() == (1, EMPTY_VALUE_DISPLAY)
    add.dispatch(1, 2)
    Job.objects.update(queue="mail")
    assert get_row() == (0, "1")


def test_pause_of_a_task_follows_its_queue():
    code, _, _ = run("jobs", "limits", "--pause=task:send")
    assert code == 2
    assert LimitKey.objects.pause("task:send")
    assert LimitKey.objects.using("other").paused().exists()
    assert not LimitKey.objects.exists()
    assert run("jobs", "limits", "--resume=task:send", "--database=other")[0] == 0
    assert not LimitKey.objects.using("other").paused().exists()


@pytest.mark.parametrize("key", ["smtp:7", "queue:mail"])
def test_pause_of_a_declared_key_follows_its_queue(key, settings):
    settings.LEASEQUEUE = {"QUEUES": {"mail": {"CONCURRENCY": 2}}}
    with temporary_task(lambda n: None, name="t", queue="mail", concurrency="smtp:{n}"):
        assert run("jobs", "limits", f"--pause={key}")[0] == 2
        assert LimitKey.objects.pause(key)
    assert LimitKey.objects.using("other").paused().exists()
    assert not LimitKey.objects.exists()


@pytest.mark.parametrize("concurrency", ["smtp", "{host}", lambda host: host])
def test_pause_of_a_key_in_two_databases_must_name_one(concurrency):
    with (
        temporary_task(lambda: None, name="a", queue="mail", concurrency="smtp"),
        temporary_task(lambda host: None, name="b", concurrency=concurrency),
    ):
        with pytest.raises(ValueError, match=r"LimitKey\.objects\.using"):
            LimitKey.objects.pause("smtp")
        assert LimitKey.objects.using("default").pause("smtp")


@pytest.mark.parametrize("concurrency", [None, lambda: "smtp"])
def test_pause_of_an_undeclared_key_must_name_a_database(concurrency):
    add.using(concurrency="shop").dispatch(1, 2)
    with temporary_task(lambda: None, name="a", queue="mail", concurrency=concurrency):
        for change in (LimitKey.objects.pause, LimitKey.objects.resume):
            with pytest.raises(ValueError, match=r"LimitKey\.objects\.using"):
                change("shop")
        assert LimitKey.objects.using("default").pause("shop")


def test_undeclared_key_may_be_in_a_queue_that_only_the_settings_name(
    settings, monkeypatch
):
    routes = {"bulk": "other"}
    monkeypatch.setattr(QueueRouter, "db_for_queue", lambda _, name: routes.get(name))
    settings.LEASEQUEUE = {"QUEUES": {"bulk": {}}}
    add.using(queue="bulk", concurrency="shop").dispatch(1, 2)
    with pytest.raises(ValueError, match="'bulk' is in 'other'"):
        LimitKey.objects.pause("shop")
    assert run("jobs", "limits", "--pause=shop")[0] == 2


@pytest.mark.parametrize(
    "method, args", [("pause", ()), ("resume", ()), ("override", (5,)), ("reset", ())]
)
def test_change_that_is_routed_out_of_the_transaction_is_refused(method, args):
    async def change():
        await getattr(LimitKey.objects, f"a{method}")("task:send", *args)

    with transaction.atomic():
        with pytest.raises(transaction.TransactionManagementError, match="on_commit"):
            getattr(LimitKey.objects, method)("task:send", *args)
        with pytest.raises(transaction.TransactionManagementError, match="Snooze"):
            async_to_sync(change)()
        assert not LimitKey.objects.using("other").exists()
        assert LimitKey.objects.pause(add)
        assert LimitKey.objects.using("other").pause("task:send")
        with transaction.atomic(using="other"):
            assert LimitKey.objects.resume("task:send")


def test_admin_names_the_other_database_of_a_key_that_it_cannot_find(admin_client):
    add.using(queue="mail", concurrency="shop").dispatch(1, 2)
    url = reverse("admin:leasequeue_job_limit_action", args=["pause"])
    response = admin_client.post(url, {"key": "shop"})
    *_, spelling, database = map(str, get_messages(response.wsgi_request))
    assert "Check the spelling" in spelling
    assert "may be in the database “other”" in database
