"""A follower gets each predecessor's result, or an error saying why it wasn't stored."""

import pytest
from django.db.models import TextField, Value

from django_leasequeue import Group
from django_leasequeue.exceptions import ResultNotStored
from django_leasequeue.jobs.rows import events
from django_leasequeue.jobs.workflows.predecessors import get_predecessor_results
from django_leasequeue.models import Job
from django_leasequeue.outcomes import Succeeded
from django_leasequeue.testing import run_jobs, simulate_crash
from tests.support.job_rows import claim, row, temporary_task
from tests.tasks import add

pytestmark = pytest.mark.django_db


@pytest.fixture
def collect():
    with temporary_task(
        lambda context: context.results(), name="tests.collect", takes_context=True
    ) as task:
        yield task


def task_returning(value, **options):
    return temporary_task(lambda secret="": value, name="tests.returning", **options)


@pytest.mark.parametrize("value, expected", [((3, ("a",)), [3, ["a"]]), (None, None)])
def test_tuple_result_becomes_list_and_none_is_kept(collect, value, expected):
    with task_returning(value) as task:
        follower, _ = collect.using(after=task.dispatch()).dispatch()
        run_jobs()
    assert follower.wait(0) == [expected]


@pytest.mark.parametrize("by_group", [False, True])
@pytest.mark.parametrize("even_if_failed", [False, True])
@pytest.mark.parametrize(
    "value, cause",
    [({"sum": 1j}, "result.sum is of type complex"), ("x" * 2**21, "longer")],
    ids=["not JSON", "too large"],
)
def test_reading_unstored_result_raises(
    collect, value, cause, even_if_failed, by_group
):
    with task_returning(value) as task:
        job, _ = task.using(group="g").dispatch()
        after = Group("g") if by_group else job
        reader, _ = collect.using(after=after, even_if_failed=even_if_failed).dispatch()
        other, _ = add.using(after=after).dispatch(1, 2)
        run_jobs(raises=False)
    with pytest.raises(ResultNotStored, match=cause):
        job.wait(0)
    assert other.wait(0) == 3
    [error] = row(reader)["errors"]
    assert error["exception_class"] == "django_leasequeue.exceptions.ResultNotStored"
    assert error["message"].startswith(f"Job {job.pk} has succeeded")
    assert cause in error["message"]


def test_result_not_stored_reason_is_redacted():
    with task_returning({"hunter2": 1j}, redact=["secret"]) as task:
        job, _ = task.dispatch("hunter2")
        run_jobs()
    [event] = events.parse_events(row(job)["events"])
    assert (event["kind"], event["round"]) == ("result_not_stored", 1)
    assert "complex" in event["reason"]
    assert "hunter2" not in event["reason"]


def test_result_not_stored_reason_is_from_current_round():
    job, _ = add.dispatch(1, 2)
    follower, _ = add.using(after=job, delay=600).dispatch(3, 4)

    def read_after(outcome):
        Job.objects.filter(pk=job.pk).retry(keep_steps=False)
        Job.objects.settle([(claim()[0], outcome)])
        try:
            return get_predecessor_results(Job.objects.all(), follower.pk)[0].result
        except ResultNotStored as error:
            return error.job_id, error.reason

    assert read_after(Succeeded(None, "too large.")) == (job.pk, "too large.")
    assert read_after(Succeeded("null")) is None
    # Like loaddata, this stores None as NULL.
    Job.objects.get(pk=job.pk).save(update_fields=["result"])
    assert get_predecessor_results(Job.objects.all(), follower.pk)[0].result is None


def test_corrupt_stored_result_raises():
    job, _ = add.dispatch(1, 2)
    follower, _ = add.using(after=job).dispatch(3, 4)
    run_jobs()
    Job.objects.filter(pk=job.pk).update(result=Value("{", output_field=TextField()))
    with pytest.raises(ResultNotStored, match="not valid JSON"):
        _ = get_predecessor_results(Job.objects.all(), follower.pk)[0].result


def test_unstored_result_raises_only_when_it_is_read():
    with task_returning({"a"}) as task:
        jobs = [task.dispatch().job, add.dispatch(1, 2).job]
        follower, _ = add.using(after=jobs).dispatch(3, 4)
        run_jobs()
    dropped, stored = get_predecessor_results(Job.objects.all(), follower.pk)
    assert (dropped.id, dropped.status, stored.result) == (jobs[0].pk, "succeeded", 3)
    assert dropped[:2] == (dropped[0], "succeeded")
    for read in (lambda p: p.result, lambda p: p[-1], lambda p: p._asdict(), tuple):
        with pytest.raises(ResultNotStored, match="of type set"):
            read(dropped)


@pytest.mark.parametrize("is_async", [False, True])
def test_step_returns_tuple_as_list_in_every_run(is_async):
    seen = []

    def work(context):
        seen.append(context.step("pair", lambda: (1, (2,))))

    async def awork(context):
        seen.append(await context.astep("pair", lambda: (1, (2,))))

    function = awork if is_async else work
    with temporary_task(function, name="tests.work", takes_context=True) as task:
        task.dispatch()
        with simulate_crash():
            run_jobs()
    assert seen == [[1, [2]]] * 2
