"""A router's db_for_queue() spreads queues over several databases, as the manual says."""

import io
from dataclasses import replace

import pytest
from django.contrib.auth.models import User
from django.core.exceptions import ImproperlyConfigured
from django.core.management import CommandError, call_command
from django.db import router, transaction

from django_leasequeue import Group, chain, every, testing
from django_leasequeue.checks.routers import check_queue_routers
from django_leasequeue.checks.tasks import check_schedules
from django_leasequeue.models import Job, Queue, Schedule
from django_leasequeue.schedules import declare
from django_leasequeue.tasks import registry
from tests.support.helpers import eventually
from tests.support.settings.queue_router import QueueRouter
from tests.tasks import add

pytestmark = pytest.mark.django_db(transaction=True, databases=["default", "other"])
mail = add.using(queue="mail")
WRONG_DATABASE = "keeps the queue 'mail' in the database 'other', not in 'default'"


class PrimaryRouter:
    """Sends all writes to one database, like the primary/replica router of Django's docs."""

    def db_for_write(self, model, **hints):
        return "default"

    db_for_read = db_for_write


@pytest.fixture(autouse=True, params=[[], [PrimaryRouter()]], ids=["alone", "primary"])
def routers(request, settings):
    settings.DATABASE_ROUTERS = [QueueRouter(), *request.param]


def stored(field="queue", model=Job):
    """Return a column's values in the default database, and in the other one."""
    return [
        list(model.objects.using(alias).order_by("pk").values_list(field, flat=True))
        for alias in ("default", "other")
    ]


def test_only_the_queue_tables_are_migrated_in_the_other_database():
    assert router.allow_migrate_model("other", Job)
    assert router.allow_migrate_model("default", Job)
    assert not router.allow_migrate_model("other", User)


def test_each_job_is_stored_in_the_database_of_its_queue():
    add.dispatch(1, 2)
    first = mail.dispatch(1, 2).job
    mail.using(after=first).dispatch(3, 4)
    Job.objects.dispatch_many([mail.spec(1, 2), mail.spec(3, 4)])
    Job.objects.dispatch_many(chain(mail.spec(1, 2), mail.spec(3, 4)))
    assert Job.objects.dispatch_many([]) == []
    assert stored() == [["default"], ["mail"] * 6]


FOLLOW_OPTIONS = [{"after": Group("pages")}, {"after_group": "pages"}]


@pytest.mark.parametrize("options", FOLLOW_OPTIONS, ids=str)
@pytest.mark.parametrize("queues", [("default", "mail"), ("mail", "default")], ids=str)
def test_follower_of_a_group_in_another_database_is_refused(options, queues, settings):
    settings.LEASEQUEUE = {**settings.LEASEQUEUE, "QUEUES": {"mail": {}}}
    follower = add.using(queue=queues[1], **options)
    with transaction.atomic(), transaction.atomic(using="other"):
        add.using(queue=queues[0], group="pages").dispatch(1, 2)
        with pytest.raises(ValueError, match="group 'pages' are in database"):
            follower.dispatch(1, 2)
    with pytest.raises(ValueError, match="group 'pages' are in database"):
        Job.objects.dispatch_many([follower.spec(1, 2), follower.spec(3, 4)])
    assert sorted(stored("group")) == [[], ["pages"]]


@pytest.mark.parametrize("options", FOLLOW_OPTIONS, ids=str)
def test_routed_job_follows_an_empty_group_or_one_in_its_database(options):
    follower = mail.using(**options)
    follower.dispatch(1, 2)
    add.using(group="pages").dispatch(1, 2)
    Job.objects.dispatch_many(
        [mail.using(group="pages").spec(1, 2), follower.spec(1, 2)]
    )
    follower.dispatch(1, 2)
    assert list(map(bool, stored("blocked")[1])) == [False, False, True, True]


def test_dedup_id_holds_in_the_routed_database():
    outcomes = [mail.using(dedup="once").dispatch(1, 2).outcome for _ in range(2)]
    assert outcomes == ["added", "skipped"]


@pytest.mark.parametrize(("alias", "kept"), [("default", ["mail"]), ("other", [])])
def test_dispatch_joins_only_the_transaction_of_its_database(alias, kept):
    with pytest.raises(ZeroDivisionError), transaction.atomic(using=alias):
        mail.using(database="other").dispatch(1, 2)
        raise ZeroDivisionError
    assert stored() == [[], kept]


def test_dispatch_that_is_routed_out_of_the_transaction_is_refused():
    with transaction.atomic():
        with pytest.raises(transaction.TransactionManagementError, match="on_commit"):
            mail.dispatch(1, 2)
        add.dispatch(1, 2)
        transaction.on_commit(lambda: mail.dispatch(1, 2))
    assert stored() == [["default"], ["mail"]]


@pytest.mark.parametrize("combine", [list, lambda specs: chain(*specs)])
def test_batch_for_two_databases_is_refused(combine):
    with pytest.raises(
        ValueError, match="'default' is in 'default', 'mail' is in 'other'"
    ):
        Job.objects.dispatch_many(combine([add.spec(1, 2), mail.spec(3, 4)]))
    assert stored() == [[], []]


def test_follower_in_another_database_is_refused():
    job = mail.dispatch(1, 2).job
    with pytest.raises(ValueError, match="of database 'other'"):
        add.using(after=job).dispatch(3, 4)


@pytest.mark.parametrize(
    "store",
    [
        lambda: mail.using(database="default").dispatch(1, 2),
        lambda: Job.objects.using("default").dispatch_many([mail.spec(1, 2)] * 2),
        lambda: Schedule.objects.put("s", add, every(hours=1), [1, 2], queue="mail"),
        lambda: Job.objects.all().change(queue="mail"),
    ],
)
def test_queue_cannot_be_split(store):
    add.dispatch(1, 2)
    with pytest.raises(ValueError, match=WRONG_DATABASE):
        store()
    assert stored() == [["default"], []]
    assert stored("name", Schedule) == [[], []]


@pytest.mark.parametrize("fields", [("queue", "nonce"), ("status",)])
def test_job_acts_on_its_own_row_although_another_database_has_its_id(fields):
    pk = mail.dispatch(1, 2).job.pk
    Job.objects.using("default").filter(pk=add.dispatch(1, 2).job.pk).update(id=pk)
    Job.objects.using("other").only(*fields).get().cancel()
    assert stored("status") == [["pending"], ["cancelled"]]


def test_job_deletes_its_own_row_and_reads_its_own_steps():
    job = mail.dispatch(1, 2).job
    Job.objects.using("default").filter(pk=add.dispatch(1, 2).job.pk).update(id=job.pk)
    assert job.steps.all().db == "other"
    job.delete()
    assert stored() == [["default"], []]


@pytest.fixture
def add_in_mail_queue(monkeypatch):
    """Declare the task `add` with the queue "mail" and a schedule."""
    registry.autodiscover()
    rule = every(hours=1, args=[1, 2], name="newsletter")
    options = replace(registry.get(add.name), queue="mail", schedule=(rule,))
    monkeypatch.setitem(registry._tasks_by_name, add.name, options)


def test_documented_router_passes_the_checks(add_in_mail_queue):
    assert check_queue_routers() + check_schedules() == []


class DefaultOnlyRouter:
    def allow_migrate(self, db, app_label, **hints):
        return db == "default"


class MisspeltRouter:
    def db_for_queue(self, queue):
        return "otter" if queue == "mail" else None


@pytest.mark.parametrize("routers", [[]], indirect=True)
@pytest.mark.parametrize(
    ("first", "text"),
    [
        (PrimaryRouter, "sends its jobs to 'default'"),
        (DefaultOnlyRouter, "keeps the queue's tables out"),
        (MisspeltRouter, "'otter', which is not in DATABASES"),
    ],
)
def test_e124_router_disagrees(settings, add_in_mail_queue, first, text):
    settings.DATABASE_ROUTERS = [first(), QueueRouter()]
    [error] = check_queue_routers() + check_schedules()
    assert error.id == "leasequeue.E124" and text in error.msg


def test_test_helpers_follow_the_router(add_in_mail_queue):
    Job.objects.dispatch(add.name, [1, 2])
    testing.assert_dispatched(add.name, times=1)
    assert [run.job.result for run in testing.run_jobs(queues="mail")] == [3]
    testing.assert_idempotent(add.name, [1, 2])
    assert stored("status") == [[], ["succeeded"] * 2]


def test_declared_schedule_is_stored_only_in_the_database_of_its_queue(monkeypatch):
    task = registry.get(add.name)
    declared = {
        name: (task, every(hours=1, args=[1, 2], queue=queue, name=name))
        for name, queue in [("report", None), ("newsletter", "mail")]
    }
    monkeypatch.setattr(registry, "get_declared_schedules", lambda: declared)
    declare("default")
    declare("other")
    assert stored("name", Schedule) == [["report"], ["newsletter"]]


def test_queue_is_paused_in_its_database():
    call_command("pausequeue", "mail", stdout=io.StringIO(), stderr=io.StringIO())
    assert stored("name", Queue) == [[], ["mail"]]
    assert Queue.objects.resume("mail")
    assert Queue.objects.pause("mail")
    assert Queue.objects.using("other").paused().exists()


@pytest.mark.parametrize("queues", ["mail,default", "mail,*"])
def test_worker_for_two_databases_is_refused(queues):
    with pytest.raises(CommandError, match="Run the command once for each database"):
        call_command("runjobs", queues=queues, drain=True, in_process=True)


def test_jobs_left_in_the_old_database_of_a_queue_can_be_finished(settings):
    routers, settings.DATABASE_ROUTERS = settings.DATABASE_ROUTERS, []
    job = mail.dispatch(1, 2).job
    settings.DATABASE_ROUTERS = routers
    options = {"drain": True, "in_process": True, "verbosity": 0}
    call_command("runjobs", queues="mail", database="default", **options)
    job.refresh_from_db()
    assert job.result == 3


def test_unknown_alias_is_reported(settings):
    settings.DATABASE_ROUTERS = [MisspeltRouter()]
    with pytest.raises(
        ImproperlyConfigured, match="'otter', which is not in DATABASES"
    ):
        mail.dispatch(1, 2)


@pytest.mark.parametrize("routers", [[]], indirect=True)
def test_workers_of_two_databases_pass_jobs_to_each_other(worker_process):
    module = "tests.support.tasks.routed_tasks"
    setup = {
        "settings": {"TASK_MODULES": [module, "tests.tasks"]},
        "env": {"DJANGO_SETTINGS_MODULE": "tests.support.settings.queue_router"},
    }
    pk = mail.using(delay=3600).dispatch(1, 2).job.pk
    Job.objects.using("other").filter(pk=pk).update(
        task=f"{module}.send_mail", args=[3]
    )
    Job.objects.using("other").all().run_now()
    worker_process("--in-process", "--queues=mail", **setup)
    worker_process("--in-process", **setup)
    eventually(lambda: stored("status") == [["succeeded"] * 2] * 2)
    assert stored("args") == [[[2], [0]], [[3], [1]]]
