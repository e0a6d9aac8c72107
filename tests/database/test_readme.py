"""Run the code samples of the README and docs/tasks.md and check their results."""

import sys
from types import ModuleType

import pytest
from django.core.management import call_command
from django.db import connections

from django_leasequeue.conf import conf
from django_leasequeue.models import Job
from django_leasequeue.states import Status
from django_leasequeue.tasks import registry
from tests.support import documents

pytestmark = pytest.mark.django_db(transaction=True)
README_AND_TASKS_PAGE = documents.README + documents.TASKS_PAGE


@pytest.fixture
def tasks(monkeypatch):
    """Return the module that the docs call shop.tasks, with all the sample tasks in it."""
    monkeypatch.setattr(registry, "_tasks_by_name", dict(registry._tasks_by_name))
    # Workers accept tasks from a module with this name, as they would from shop.tasks
    # in a real project.
    module = ModuleType("tests.tasks.readme")
    monkeypatch.setitem(sys.modules, "shop.tasks", module)
    for snippet in documents.snippets(documents.TASKS, text=README_AND_TASKS_PAGE):
        exec(snippet.code, vars(module))
    return module


@pytest.fixture
def sample_globals(tasks):
    """Run the remaining samples and return their namespace, including the sample tasks."""
    namespace = dict(vars(tasks))
    for snippet in documents.snippets(
        documents.SIGN_UP, documents.ANYWHERE, text=README_AND_TASKS_PAGE
    ):
        code = snippet.code.replace('"shop.tasks.', '"tests.tasks.readme.')
        exec(code, namespace)
    return namespace


def drain():
    try:
        call_command("runjobs", "--in-process", "--drain", verbosity=0)
    except Exception as error:
        return error


def test_samples_dispatch_documented_jobs(sample_globals):
    jobs = list(Job.objects.order_by("pk"))
    task_names = [job.task.rpartition(".")[2] for job in jobs]
    assert (
        task_names == ["send_welcome", "index", "fetch_prices"] + ["build_report"] * 6
    )
    welcome, indexed, prices, _, delayed, new_year, first, slow, described = jobs
    assert (indexed.dedup_id, indexed.suppressed) == ("index:7", 1)
    assert indexed.status == Status.CANCELLED
    assert (prices.queue, prices.priority, prices.max_attempts) == ("slow", 20, 4)
    assert prices.run_at > prices.created_at
    assert welcome.queue == "mail" and welcome.max_attempts == 5
    assert welcome.args == [sample_globals["user"].pk]
    assert welcome.dedup_id == f"welcome:{sample_globals['user'].pk}"
    assert delayed.priority == 20 and delayed.run_at > delayed.created_at
    assert new_year.run_at == sample_globals["new_year"]
    assert (first.queue, slow.queue) == ("reports", "slow")
    assert (first.priority, first.max_attempts) == (-10, 4)
    assert described.meta == {"asked_by": "ann"}


def test_dispatched_sample_jobs_run(sample_globals, capsys):
    assert drain() is None
    later = Job.objects.pending()
    assert later.count() == 3  # due in a minute, in an hour, and in 2050
    assert "Welcome, ann!" in capsys.readouterr().out
    report = sample_globals["job"]
    report.refresh_from_db()
    assert report.result == "Report of 2046"


def test_sample_task_outcomes(sample_globals):
    charge = sample_globals["charge"]
    jobs = {
        answer: charge.dispatch(answer).job
        for answer in ["paid", "busy", "no such card", "paid in cash", "closed"]
    }
    renamed = sample_globals["rename"].dispatch(sample_globals["user"].pk, "anna").job
    assert "1 job failed" in str(drain())
    for job in [*jobs.values(), renamed]:
        job.refresh_from_db()
    ended = {answer: (job.status, job.attempts) for answer, job in jobs.items()}
    assert ended == {
        "paid": (Status.SUCCEEDED, 1),
        "busy": (Status.PENDING, 1),
        "no such card": (Status.FAILED, 1),
        "paid in cash": (Status.CANCELLED, 0),
        "closed": (Status.PENDING, 0),
    }
    assert jobs["busy"].errors[0]["exception_class"].endswith("Retry")
    assert renamed.status == Status.SUCCEEDED
    sample_globals["user"].refresh_from_db()
    assert sample_globals["user"].username == "anna"


def test_settings_example(settings):
    example = documents.README.partition("`LEASEQUEUE = ")[2].partition("`")[0]
    settings.LEASEQUEUE = eval(example)
    assert conf.get_errors() == []
    assert conf.threads == 8
    assert (conf.lease("video"), conf.lease("mail")) == (3600, 300)


def test_sqlite_options_example(tmp_path):
    (snippet,) = documents.snippets(documents.SETTINGS)
    default = {"ENGINE": "django.db.backends.sqlite3", "NAME": tmp_path / "db.sqlite3"}
    namespace = {"DATABASES": {"default": default}, "INSTALLED_APPS": []}
    exec(snippet.code, namespace)
    handler = type(connections)(namespace["DATABASES"])
    try:
        with handler["default"].cursor() as cursor:
            cursor.execute("PRAGMA journal_mode")
            assert cursor.fetchone() == ("wal",)
        assert handler["default"].transaction_mode == "IMMEDIATE"
    finally:
        handler.close_all()
