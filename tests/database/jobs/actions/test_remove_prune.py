"""Tests for prune(): retention rules, dedup windows and batching."""

import pytest

from django_leasequeue import Dedup
from django_leasequeue.db import DatabaseNow
from django_leasequeue.jobs.actions import remove
from django_leasequeue.jobs.leases.settle import SettleStatus
from django_leasequeue.models import Job
from django_leasequeue.states import Status
from django_leasequeue.worker.run import runner
from tests.support.factories import JobFactory
from tests.support.job_rows import capture_statements, claim, table, temporary_task
from tests.support.task_runs import make_context
from tests.support.token_guard import require_lease_token
from tests.tasks import add

pytestmark = pytest.mark.server

DAY = 24 * 3600
# The registered task that JobFactory uses by default.
REGISTERED_TASK = "tests.tasks.add"
# A task name that isn't registered.
UNREGISTERED_TASK = "shop.tasks.removed_long_ago"


def create_finished_job(status="succeeded", *, ago=0, **fields):
    """Create a job that finished `ago` seconds ago."""
    return JobFactory(**{status: True}, finished_at=DatabaseNow(-ago), **fields)


def prune(settings=None, rules=None, **options):
    if settings is not None:
        settings.LEASEQUEUE = rules
    return dict(Job.objects.prune(**options))


# --- Retention by age


@pytest.mark.parametrize(
    "status, days", [("succeeded", 1), ("failed", 30), ("cancelled", 30)]
)
def test_default_retention_ages(status, days):
    create_finished_job(status, ago=days * DAY + 60)
    young = create_finished_job(status, ago=days * DAY - 60)
    assert prune() == {status: 1}
    assert set(table()) == {young.pk}


def test_unfinished_jobs_are_never_pruned(settings):
    """Unfinished jobs are kept at any age, even with a retention of 0."""
    old = {"created_at": DatabaseNow(-900 * DAY), "run_at": DatabaseNow(-900 * DAY)}
    JobFactory(**old)
    JobFactory(**old, leased=True)
    JobFactory(**old, expired=True)
    JobFactory(**old, leased=True, rerun=True)
    JobFactory(**old, scheduled=True)
    before = table()
    assert prune(settings, {"RETENTION": 0}) == {}
    assert table() == before


@pytest.mark.parametrize(
    "rules, expected_remaining",
    [
        ({"RETENTION": None}, {"succeeded", "failed", "cancelled"}),
        ({"RETENTION": {"succeeded": None}}, {"succeeded"}),
        ({"RETENTION": {"failed": None, "cancelled": None}}, {"failed", "cancelled"}),
        ({"RETENTION": 0}, set()),
        ({"RETENTION": 300 * DAY}, set()),
        ({"RETENTION": 500 * DAY}, {"succeeded", "failed", "cancelled"}),
        ({"RETENTION": {"age": 500 * DAY}}, {"succeeded", "failed", "cancelled"}),
    ],
)
def test_retention_by_status(settings, rules, expected_remaining):
    for status in ("succeeded", "failed", "cancelled"):
        create_finished_job(status, ago=400 * DAY)
    prune(settings, rules)
    assert {values["status"] for values in table().values()} == expected_remaining


def test_task_retention_overrides_queue_which_overrides_project(settings):
    """Precedence is per status: a status without a rule falls back to the next level."""
    settings.LEASEQUEUE = {
        "RETENTION": {"succeeded": 3 * DAY},
        "QUEUES": {"mail": {"RETENTION": {"succeeded": 2 * DAY, "failed": 2 * DAY}}},
    }

    def mine():
        """A task with its own retention."""

    ages = [DAY, 2 * DAY, 3 * DAY, 30 * DAY]
    with temporary_task(mine, name="tests.mine", retention={"succeeded": DAY}):
        for task in ("tests.mine", REGISTERED_TASK, UNREGISTERED_TASK):
            for queue in ("mail", "other"):
                for status in ("succeeded", "failed"):
                    for age in ages:
                        create_finished_job(
                            status, ago=age - 60, task=task, queue=queue
                        )
        prune()
    kept = {}
    for values in table().values():
        lane = values["task"], values["queue"], values["status"]
        kept[lane] = kept.get(lane, 0) + 1
    assert kept == {
        ("tests.mine", "mail", "succeeded"): 1,
        ("tests.mine", "mail", "failed"): 2,
        ("tests.mine", "other", "succeeded"): 1,
        ("tests.mine", "other", "failed"): 4,
        (REGISTERED_TASK, "mail", "succeeded"): 2,
        (REGISTERED_TASK, "mail", "failed"): 2,
        (REGISTERED_TASK, "other", "succeeded"): 3,
        (REGISTERED_TASK, "other", "failed"): 4,
        # An unregistered task uses the retention of its queue, then that of the project.
        (UNREGISTERED_TASK, "mail", "succeeded"): 2,
        (UNREGISTERED_TASK, "mail", "failed"): 2,
        (UNREGISTERED_TASK, "other", "succeeded"): 3,
        (UNREGISTERED_TASK, "other", "failed"): 4,
    }


def test_task_retention_applies_to_aliases(settings):
    """A job stored under a former task name uses that task's retention."""
    settings.LEASEQUEUE = {"RETENTION": 0}

    def mine():
        """A task that was renamed."""

    with temporary_task(
        mine, name="tests.mine", aliases=["tests.former"], retention=None
    ):
        job = create_finished_job(task="tests.former", ago=DAY)
        assert prune() == {}
    assert set(table()) == {job.pk}
    assert prune() == {"succeeded": 1}


# --- Retention by count


def test_count_keeps_newest_jobs(settings):
    """The count applies separately to each combination of task, queue and status."""
    settings.LEASEQUEUE = {"RETENTION": {"succeeded": {"count": 3}, "failed": None}}
    expected = set()
    for task in (REGISTERED_TASK, UNREGISTERED_TASK):
        for queue in ("a", "b"):
            jobs = [
                create_finished_job(ago=100 - n, task=task, queue=queue, attempts=n)
                for n in range(7)
            ]
            expected.update(job.pk for job in jobs[-3:])
        expected.add(create_finished_job("failed", ago=DAY, task=task).pk)
    create_finished_job(task="tests.rare", ago=999 * DAY)
    expected.add(Job.objects.latest("pk").pk)
    assert prune() == {"succeeded": 16}
    assert set(table()) == expected
    assert prune() == {}


def test_count_with_equal_finished_at(settings):
    """The job with the higher id counts as newer, and exactly `count` jobs are kept."""
    settings.LEASEQUEUE = {"RETENTION": {"count": 2}}
    moment = create_finished_job().finished_at
    Job.objects.all().delete()
    jobs = [JobFactory(succeeded=True, finished_at=moment) for _ in range(5)]
    assert prune() == {"succeeded": 3}
    assert set(table()) == {job.pk for job in jobs[-2:]}


@pytest.mark.parametrize("total, expected_remaining", [(2, 2), (3, 3), (4, 3)])
def test_count_boundary(settings, total, expected_remaining):
    settings.LEASEQUEUE = {"RETENTION": {"count": 3}}
    for number in range(total):
        create_finished_job(ago=number)
    prune()
    assert len(table()) == expected_remaining


def test_age_and_count(settings):
    """A job is only kept if it is within both the age and the count."""
    settings.LEASEQUEUE = {"RETENTION": {"age": 100, "count": 4}}
    by_age = [create_finished_job(ago=ago) for ago in (10, 20, 150, 160)]
    # Create the newest job last, so that a slow machine can't change the order.
    by_count = [
        create_finished_job(ago=ago, queue="busy") for ago in (6, 5, 4, 3, 2, 1)
    ][::-1]
    assert prune() == {"succeeded": 4}
    assert set(table()) == {job.pk for job in [*by_age[:2], *by_count[:4]]}


# --- Dedup ids


@pytest.mark.parametrize("rules", [{"RETENTION": 0}, {"RETENTION": {"count": 1}}])
def test_job_is_kept_during_its_dedup_window(settings, rules):
    settings.LEASEQUEUE = rules
    held = create_finished_job(ago=60, dedup_id="a", dedup_until=DatabaseNow(600))
    over = create_finished_job(ago=60, dedup_id="b", dedup_until=DatabaseNow(-1))
    id_released = create_finished_job(
        ago=60, released_dedup_id="a", dedup_until=DatabaseNow(600)
    )
    create_finished_job(ago=60, dedup_id="c", dedup_hold="removed")
    newest = create_finished_job(ago=0, dedup_id="d", dedup_hold="finished")
    prune()
    expected_remaining = {held.pk} | ({newest.pk} if "count" in str(rules) else set())
    assert set(table()) == expected_remaining
    assert not {over.pk, id_released.pk} & expected_remaining
    Job.objects.filter(pk=held.pk).update(dedup_until=DatabaseNow(-1))
    prune()
    assert held.pk not in table()


def test_prune_frees_dedup_id_held_until_removed():
    """With `until="removed"`, the retention age determines how long the id is held."""
    bound_task = add.using(dedup=Dedup("mine", until="removed"))
    first = bound_task.dispatch(1, 2).job
    Job.objects.filter(pk=first.pk).update(
        status="succeeded", finished_at=DatabaseNow(-2 * DAY)
    )
    assert bound_task.dispatch(1, 2).outcome == "skipped"
    assert prune() == {"succeeded": 1}
    assert bound_task.dispatch(1, 2).outcome == "added"


# --- Options, batching and queries


def test_dry_run_counts_and_removes_nothing(settings):
    settings.LEASEQUEUE = {"RETENTION": {"age": 100, "count": 2}}
    for ago in (1, 2, 3, 150):
        create_finished_job(ago=ago)
        create_finished_job("failed", ago=ago, queue="other")
    create_finished_job(ago=500, dedup_id="a", dedup_until=DatabaseNow(600))
    before = table()
    dry_run_counts = prune(dry_run=True)
    assert dry_run_counts == {"succeeded": 2, "failed": 2}
    assert table() == before
    assert prune() == dry_run_counts


def test_prune_single_queue():
    for queue in ("a", "b", "c"):
        create_finished_job(ago=2 * DAY, queue=queue)
    assert prune(queue="b") == {"succeeded": 1}
    assert {values["queue"] for values in table().values()} == {"a", "c"}
    assert prune(queue="none such") == {}


def test_prune_works_in_batches_and_can_be_stopped(monkeypatch):
    """Each batch is deleted independently of the batches after it."""
    monkeypatch.setattr(remove, "PRUNE_BATCH_SIZE", 3)
    for _ in range(10):
        create_finished_job(ago=2 * DAY)
    seen = []

    def after_step():
        seen.append(len(table()))
        return len(seen) < 2

    assert prune(after_step=after_step) == {"succeeded": 6}
    assert seen == [7, 4]
    assert prune() == {"succeeded": 4}


def test_kept_rows_are_only_scanned_once(monkeypatch):
    """Jobs kept for their dedup window neither stop the scan nor make it loop."""
    monkeypatch.setattr(remove, "PRUNE_BATCH_SIZE", 2)
    moment = create_finished_job(ago=3 * DAY).finished_at
    for number in range(9):
        stays = number % 3 != 0
        JobFactory(
            succeeded=True,
            finished_at=moment,
            dedup_id=str(number),
            dedup_until=DatabaseNow(600 if stays else -1),
        )
    steps = []
    assert prune(after_step=lambda: steps.append(1) or True) == {"succeeded": 4}
    assert len(steps) == 6
    assert len(table()) == 6


def test_prune_uses_database_clock(settings, monkeypatch):
    """The host's clock isn't used in any query, so it doesn't matter if it is wrong."""
    settings.LEASEQUEUE = {"RETENTION": 100}
    monkeypatch.setattr("django_leasequeue.clock.now", lambda: 0.0)
    create_finished_job(ago=10)
    create_finished_job(ago=101)
    assert prune() == {"succeeded": 1}


def test_delete_rechecks_that_job_has_finished():
    """The DELETE doesn't rely only on the row lock, which could be dropped for speed."""
    create_finished_job(ago=2 * DAY)
    with require_lease_token(), capture_statements() as seen:
        assert prune() == {"succeeded": 1}
    # The other two DELETEs remove the job's steps and the records of what it waited for.
    delete, *others = [sql for sql in seen if sql.startswith("DELETE")]
    assert len(others) == 2
    # One search for needed jobs precedes the transaction.
    assert [sql for sql in seen if "leasequeue_dependency" in sql][1:] == [delete]
    assert "status" in delete and "dedup_until" in delete


def test_prune_with_nothing_to_delete_sends_few_queries():
    """Prune sends two SELECTs per status, queue and task, with no lock or transaction."""
    for queue in ("a", "b"):
        for _ in range(5):
            create_finished_job(queue=queue)
    with capture_statements() as seen:
        assert prune() == {}
    assert len(seen) <= 12, seen
    assert all(sql.startswith("SELECT") and "FOR UPDATE" not in sql for sql in seen)


def test_prune_rejects_filtered_queryset():
    """Like other table-wide methods, prune() would ignore the filter."""
    with pytest.raises(TypeError, match="whole table"):
        Job.objects.filter(queue="a").prune()
    assert Job.objects.prune.alters_data


def test_job_failed_by_lost_workers_is_kept_like_any_failure(settings):
    """The job and its errors are kept, although other statuses have a retention of 0."""
    settings.LEASEQUEUE = {
        "MAX_RECOVERIES": 1,
        "RETENTION": {"succeeded": 0, "cancelled": 0},
    }
    job = add.dispatch(1, 2).job
    for _ in range(2):
        (held,) = claim()
        Job.objects.release(held.token, death="killed by SIGKILL", alone=True)
    (held,) = claim()
    outcome = runner.run_task(held, make_context(held))
    assert Job.objects.settle([(held, outcome)])[0].write_status is SettleStatus.WRITTEN
    Job.objects.prune()
    kept = table()[job.pk]
    assert kept["status"] == Status.FAILED
    assert [error["message"] for error in kept["errors"][:2]] == [
        "The worker was lost: killed by SIGKILL."
    ] * 2
    assert "WorkersLost" in kept["errors"][-1]["exception_class"]
