"""Tests for followers: jobs dispatched with `after` that wait for other jobs."""

import json
from io import StringIO

import pytest
from django.core.management import CommandError, call_command
from django.db import DatabaseError, transaction

from django_leasequeue import Concurrency, Group, chain, run_job
from django_leasequeue.exceptions import JobGone, JobNotRunnable, JobWasCancelled
from django_leasequeue.jobs.workflows import followers, groups
from django_leasequeue.models import Dependency, GroupWait, Job
from django_leasequeue.monitoring import figures
from django_leasequeue.outcomes import Failed, Succeeded
from django_leasequeue.states import Blocked
from django_leasequeue.testing import run_jobs
from django_leasequeue.worker.chores import dependency_checker
from tests.support.factories import JobFactory
from tests.support.job_rows import (
    capture_statements,
    claim,
    crash_after_statements,
    ids,
    row,
    temporary_task,
)
from tests.support.workflows import finish
from tests.tasks import add, fail

pytestmark = [pytest.mark.server, pytest.mark.django_db(transaction=True)]

SUCCEEDED, FAILED = Succeeded("7"), Failed({"message": "as asked"})


@pytest.fixture
def collect():
    with temporary_task(
        lambda context: context.results(), name="tests.collect", takes_context=True
    ) as task:
        yield task


@pytest.fixture(params=["jobs", "group"])
def two_predecessors(request):
    """Create two pending jobs and return them as an `after` value: a list or a Group."""
    jobs = [add.using(group="g").dispatch(number, 0).job for number in (1, 2)]
    return jobs if request.param == "jobs" else Group("g")


def dispatch_follower(after, **options):
    return add.using(after=after, **options).dispatch(1, 2).job


def dispatch(specs):
    return [job for job, _ in Job.objects.dispatch_many(specs)]


def dispatch_chain(count):
    return dispatch(chain(*[add.spec(1, 2)] * count))


def settle_and_unblock(claimed, outcome=SUCCEEDED):
    """Settle a job, and check its followers if any are left waiting, as its worker does.

    Return the number of followers that were unblocked.
    """
    unblocked = Job.objects.filter(unblocked_at__isnull=False)
    before = unblocked.count()
    Job.objects.settle([(claimed, outcome)])
    if claimed.has_waiting_followers:
        backlog = followers.DependencyCheckBacklog(finished_job_ids={claimed.id})
        Job.objects.start_after_groups(groups.DependencyCheckState(backlog=backlog))
    return unblocked.count() - before


def state(job):
    values = row(job)
    return "blocked" if values["blocked"] == Blocked.AWAITS_JOBS else values["status"]


def test_each_cancelled_follower_is_logged(caplog):
    _, *rest = dispatch_chain(3)
    with caplog.at_level("INFO", "django_leasequeue.jobs"):
        settle_and_unblock(claim()[0], FAILED)
    lines = [(one.job_id, one.change) for one in caplog.records]
    assert lines == [(job.pk, "cancelled") for job in rest]


@pytest.mark.parametrize("order", [1, -1])
def test_follower_starts_after_last_success(two_predecessors, order):
    job = dispatch_follower(two_predecessors)
    first, second = claim()[::order]
    assert (settle_and_unblock(first), claim()) == (0, [])
    assert job.why()[0].data == {"left": 1, "job": second.id, "failed": None}
    assert (settle_and_unblock(second), ids(claim())) == (1, [job.pk])
    assert not GroupWait.objects.exists()
    assert [one.kind for one in job.timeline()[:2]] == ["dispatched", "unblocked"]


def test_first_failure_cancels_follower(two_predecessors):
    job = dispatch_follower(two_predecessors)
    first, _ = claim()
    settle_and_unblock(first, FAILED)
    sentence = f"Cancelled because job {first.id}, which it follows, has failed."
    assert str(job.timeline()[-1]) == sentence
    assert str(job.why()[0]) == f"{sentence} Resume the workflow to retry both."
    with pytest.raises(JobWasCancelled, match=f"job {first.id}, which has failed"):
        job.wait(0)


def test_even_if_failed_waits_for_all_and_runs(two_predecessors):
    async def report(context):
        return [
            list(map(list, await context.apredecessors())),
            await context.aresults(),
        ]

    with temporary_task(report, name="tests.report", takes_context=True) as task:
        job, _ = task.using(after=two_predecessors, even_if_failed=True).dispatch()
        first, second = claim()
        assert (settle_and_unblock(second, FAILED), settle_and_unblock(first)) == (0, 1)
        run_jobs()
    ended = [[first.id, "succeeded", 7], [second.id, "failed", None]]
    assert job.wait(0) == [ended, [7, None]]


def test_failed_attempt_does_not_cancel_follower():
    job = dispatch_follower(fail.using(max_attempts=2).dispatch())
    run_jobs(raises=False)
    assert state(job) == "blocked"
    run_jobs(through=600, raises=False)
    assert state(job) == "cancelled"


def test_dispatch_resolves_finished_predecessors():
    for after in JobFactory(succeeded=True), Group("empty"), []:
        assert state(dispatch_follower(after)) == "pending"
    assert state(dispatch_follower(JobFactory(failed=True))) == "cancelled"


def test_results_are_in_the_order_of_after(collect):
    one, two, three = (add.dispatch(number, 0) for number in (1, 2, 3))
    add.using(group="g").dispatch(4, 0)
    job, _ = collect.using(
        after=(three, Group("g"), one.job, two.job.pk, one)
    ).dispatch()
    alone, _ = collect.dispatch()
    run_jobs()
    assert (job.wait(0), alone.wait(0)) == ([3, 4, 1, 2], [])


@pytest.mark.django_db(transaction=False)
def test_chain_fan_out_and_fan_in_inside_test_transaction(collect):
    inner = chain(add.spec(2, 0), collect.spec())
    *_, last = dispatch(
        chain(add.spec(1, 0), [], [collect.spec(), *inner], collect.spec())
    )
    run_jobs()
    assert row(last)["result"] == [[1], [2]]


@pytest.mark.django_db(transaction=False)
def test_stage_of_parallel_chains(collect):
    branches = [chain(collect.spec(), add.spec(n, 0), collect.spec()) for n in (2, 3)]
    jobs = dispatch(chain(add.spec(1, 0), [*branches, add.spec(4, 0)], collect.spec()))
    run_jobs()
    results = [row(job)["result"] for job in jobs]
    assert results == [1, [1], 2, [2], [1], 3, [3], 4, [[2], [3], 4]]


@pytest.mark.parametrize("stage", [add, [add], [[add]], [None]])
@pytest.mark.django_db(transaction=False)
def test_stage_with_something_else_than_specs_is_refused(stage):
    with pytest.raises(TypeError, match=r"not (Task|NoneType): create one"):
        chain(add.spec(1, 0), stage)


@pytest.mark.parametrize(
    "nested",
    [
        lambda a, b, c, d: chain(chain(a, b), c, d),
        lambda a, b, c, d: chain(a, chain(b, c), d),
        lambda a, b, c, d: chain(chain(a, b), chain(c, d)),
        lambda a, b, c, d: chain(a, chain(chain(b, c), d)),
        lambda a, b, c, d: chain(chain(a), [*chain(b, chain(c, d))]),
    ],
)
@pytest.mark.django_db(transaction=False)
def test_nested_chain_equals_flat_chain(nested):
    a, b = add.spec(1, 0), add.spec(2, 0)
    stages = a, b, [add.spec(3, 0), add.spec(4, 0)], add.using(after=b).spec(5, 0)

    def edges(specs):
        assert type(specs) is list
        pks = [job.pk for job in dispatch(specs)]
        named = Dependency.objects.filter(job__in=pks).order_by("pk")
        return [(pks.index(one.job_id), pks.index(one.predecessor_id)) for one in named]

    assert edges(nested(*stages)) == edges(chain(*stages))


@pytest.mark.parametrize(
    "verb, status",
    [("cancel", "cancelled"), ("remove", "removed"), ("delete", "removed")],
)
def test_cancel_propagates_through_chain_and_names_first_job(verb, status):
    first, *_, third, last = dispatch_chain(4)
    cleanup = dispatch_follower(last, even_if_failed=True)
    getattr(Job.objects.filter(pk=first.pk), verb)()
    if verb == "delete":
        Job.objects.start_after_groups()
    facts = {"job": first.pk, "status": status, "predecessor": third.pk}
    assert last.timeline()[-1].data == facts
    assert str(last.why()[0]).endswith(f"was {status}.")
    assert ids(claim()) == [cleanup.pk]


def test_cancelling_chain_takes_few_statements_per_link():
    first, *_ = dispatch_chain(20)
    with capture_statements() as seen:
        first.cancel()
    assert not Job.objects.pending().exists()
    assert len(seen) < 3 * 20


def test_worker_resumes_check_that_ran_out_of_time(monkeypatch):
    monkeypatch.setattr(followers, "BATCH_SIZE", 2)
    monkeypatch.setattr(groups, "MAX_CHECK_SECONDS_AFTER_COMMIT", 0)
    for name in (
        "_MAX_DEPENDENT_CHECK_SECONDS",
        "_CHECK_SECONDS",
        "_CHECK_DURATION_FACTOR",
    ):
        monkeypatch.setattr(dependency_checker, name, 0)
    others, (first, *_, last) = dispatch_chain(5), dispatch_chain(9)
    first.cancel()
    checker = dependency_checker.DependencyChecker("default")
    checker.unblock_ready_jobs()
    assert state(last) == "blocked"
    for _ in range(5):
        checker.unblock_ready_jobs()
    assert (state(last), state(others[-1])) == ("cancelled", "blocked")


def test_long_sweep_does_not_delay_chain(monkeypatch):
    monkeypatch.setattr(followers, "BATCH_SIZE", 2)
    monkeypatch.setattr(dependency_checker, "_MAX_DEPENDENT_CHECK_SECONDS", 0)
    _, (first, _) = dispatch_chain(6), dispatch_chain(2)
    finish("succeeded", first, check=False)
    checker = dependency_checker.DependencyChecker("default")
    checker.record_finished_jobs([first.pk], [first.pk])
    assert checker.unblock_ready_jobs() == 1


def test_check_after_outcome_reads_no_other_followers(monkeypatch):
    monkeypatch.setattr(followers, "BATCH_SIZE", 2)
    counts = []
    for length in 3, 12:
        Job.objects.all().delete()
        dispatch_chain(length)
        [claimed] = claim()
        with capture_statements() as seen:
            assert settle_and_unblock(claimed) == 1
        counts.append(len(seen))
    assert counts[0] == counts[1]


def test_cancelled_or_superseded_follower_stays_cancelled():
    first, key = JobFactory(), Concurrency("k", supersedes=True)
    dispatch_follower(first).cancel()
    _, newer = (
        dispatch_follower(first, concurrency=key),
        dispatch_follower(first, concurrency=key),
    )
    settle_and_unblock(*claim())
    assert ids(claim()) == [newer.pk]
    assert not GroupWait.objects.exists()


def test_expired_follower_cancels_rest_of_chain():
    job = dispatch_follower(add.using(delay=120).dispatch(1, 2), expires=60)
    last = dispatch_follower(job)
    assert len(run_jobs(through=600)) == 1
    assert job.why()[0].data["reason"] == "expired"
    assert last.why()[0].data["job"] == job.pk
    assert not GroupWait.objects.exists()


def test_manual_actions_do_not_start_blocked_follower():
    job = dispatch_follower(JobFactory(leased=True), delay=60)
    Job.objects.filter(pk=job.pk).run_now()
    Job.objects.filter(pk=job.pk).change(queue="night", args=[3, 4])
    with pytest.raises(JobNotRunnable, match="It follows"):
        run_job(job.pk)
    assert claim() == []
    assert {one.name: one.blocked for one in figures("default").queues}["night"] == 1


# --- Manual retries and dedup ids


def test_retried_chain_runs_in_order():
    jobs = dispatch_chain(3)
    settle_and_unblock(*claim(), FAILED)
    jobs[1].retry()
    assert state(jobs[1]) == "cancelled"
    Job.objects.all().retry()
    for job in jobs:
        [claimed] = claim()
        assert claimed.id == job.pk
        settle_and_unblock(claimed)


def test_follower_that_regains_dedup_id_waits_again():
    job = dispatch_follower(JobFactory(), dedup="a")
    job.cancel()
    add.using(dedup="a").dispatch(1, 2).job.cancel()
    job.retry()
    assert state(job) == "blocked"


def test_finished_follower_is_retried_without_predecessor(collect):
    first, plain, reader = dispatch(
        chain(add.spec(1, 2), [add.spec(1, 2), collect.spec()])
    )
    run_jobs()
    Job.objects.filter(pk=first.pk).remove()
    Job.objects.finished().retry(keep_steps=False)
    run_jobs(raises=False)
    assert state(plain) == "succeeded"
    assert row(reader)["errors"][-1]["exception_class"].endswith("JobGone")


def test_follower_snoozes_while_predecessor_is_retried(two_predecessors, collect):
    job, _ = collect.using(after=two_predecessors, priority=1).dispatch()
    for claimed in claim():
        settle_and_unblock(claimed)
    Job.objects.filter(pk=claimed.id).retry(keep_steps=False)
    assert run_jobs(through=60)[0].word == "snoozed"
    assert job.wait(0) == [7, 2]


def test_follower_waits_for_holder_of_dedup_id(collect):
    add.using(dedup="a").dispatch(5, 0)
    stages = add.using(dedup="a").spec(1, 0), collect.using(dedup="b").spec()
    _, job = dispatch(chain(*stages))
    run_jobs()
    assert job.wait(0) == [5]


# Retention


def test_results_are_kept_until_the_follower_has_ended(
    two_predecessors, collect, settings
):
    settings.LEASEQUEUE = {"RETENTION": 0}
    job, _ = collect.using(after=two_predecessors).dispatch()
    plain = JobFactory()
    Job.objects.settle([(claimed, SUCCEEDED) for claimed in claim()])
    assert row(plain) is None
    assert Job.objects.prune(dry_run=True) == Job.objects.prune() == {}
    assert len(Job.objects.group("g").remove().busy) == 2
    run_jobs()
    assert job.wait(0) == [7, 7]
    assert Job.objects.prune() == {"succeeded": 3}
    assert not Dependency.objects.exists()


def test_predecessor_is_removed_together_with_follower():
    dispatch_follower(JobFactory(succeeded=True))
    result = Job.objects.all().remove()
    assert (len(result.removed), result.busy) == (2, set())


# Errors


@pytest.mark.parametrize(
    "options, error, message",
    [
        ({"after": "g"}, TypeError, r"pass Group\('g'\)"),
        ({"after": True}, TypeError, "not bool"),
        ({"after": add}, TypeError, "not Task"),
        ({"after": 2**63}, ValueError, "id of a job"),
        ({"after": 2**62}, JobGone, "does not exist"),
        ({"after": add.spec(1, 2)}, ValueError, "predecessor first"),
        ({"after": Group("g"), "group": "g"}, ValueError, "itself"),
        ({"after": 1, "after_group": "g"}, ValueError, "not both"),
        ({"even_if_failed": True}, ValueError, "needs after"),
        ({"after": 1, "even_if_failed": "no"}, TypeError, "True or False"),
    ],
)
@pytest.mark.django_db(transaction=False)
def test_invalid_after_options_store_nothing(options, error, message):
    with pytest.raises(error, match=message):
        add.using(**options).dispatch(1, 2)
    with pytest.raises(error, match=message):
        dispatch([add.spec(1, 2), add.using(**options).spec(1, 2)])
    assert not Job.objects.exists()


@pytest.mark.parametrize(
    "first, second, message",
    [
        ({"after": Group("g")}, {"group": "g"}, "each other, through group 'g'"),
        ({"after_group": "g"}, {"group": "g"}, "each other, through group 'g'"),
        (
            {"concurrency": "k"},
            {"concurrency": Concurrency("k", supersedes=True)},
            "supersede",
        ),
    ],
)
@pytest.mark.django_db(transaction=False)
def test_chain_that_could_never_run_is_rejected(first, second, message):
    with pytest.raises(ValueError, match=message):
        dispatch(chain(add.using(**first).spec(1, 2), add.using(**second).spec(1, 2)))


def superseding_spec(**options):
    key = Concurrency("k", supersedes=True)
    return add.using(concurrency=key, **options).spec(1, 2)


@pytest.mark.parametrize(
    "specs",
    [
        lambda: chain(superseding_spec(), add.spec(1, 2), superseding_spec()),
        lambda: chain([superseding_spec(), superseding_spec()], add.spec(1, 2)),
        lambda: [superseding_spec(group="g"), superseding_spec(after=Group("g"))],
        lambda: [superseding_spec(after=Group("g")), superseding_spec(group="g")],
        lambda: [
            add.using(after=Group("g")).spec(1, 2),
            *chain(superseding_spec(), add.using(group="g").spec(1, 2)),
            superseding_spec(group="g"),
        ],
    ],
)
@pytest.mark.django_db(transaction=False)
def test_workflow_that_supersedes_itself_is_rejected(specs):
    with pytest.raises(ValueError, match="would supersede spec"):
        dispatch(specs())
    assert not Job.objects.exists()


@pytest.mark.parametrize(
    "specs",
    [
        lambda: chain(superseding_spec(), add.using(concurrency="k").spec(1, 2)),
        lambda: (
            chain(superseding_spec(), add.spec(1, 2))
            + chain(superseding_spec(), add.spec(1, 2))
        ),
        lambda: chain(
            [superseding_spec(dedup="a"), superseding_spec(dedup="a")], add.spec(1, 2)
        ),
        lambda: chain(
            [superseding_spec(), superseding_spec()],
            add.using(even_if_failed=True).spec(1, 2),
        ),
    ],
)
def test_superseding_is_accepted_if_last_job_can_run(specs):
    *_, last = dispatch(specs())
    run_jobs()
    assert state(last) == "succeeded"


@pytest.mark.parametrize("form", ["job", "dispatch", "queryset", "list"])
@pytest.mark.django_db(transaction=False)
def test_other_job_with_reused_predecessor_id_is_not_followed(form):
    old = add.dispatch(1, 2)
    jobs = Job.objects.filter(pk=old.job.pk)
    forms = {
        "job": old.job,
        "dispatch": old,
        "queryset": jobs,
        "list": [old.job.pk, *jobs],
    }
    dispatch_follower(forms[form]).cancel()
    jobs.all().update(nonce=old.job.nonce + 1)
    with pytest.raises(JobGone):
        dispatch_follower(forms[form])
    with pytest.raises(JobGone):
        dispatch(chain(add.spec(1, 2), add.using(after=forms[form]).spec(1, 2)))
    assert Job.objects.count() == 2


@pytest.mark.django_db(databases=["default", "other"])
def test_queryset_of_other_database_is_rejected():
    JobFactory(using="other")
    with pytest.raises(ValueError, match="of database 'other'"):
        dispatch_follower(Job.objects.using("other").all())


def test_invalid_group_stage_and_database_are_rejected():
    with pytest.raises(ValueError, match="label"):
        Group("")
    with pytest.raises(TypeError, match=r"task\.spec"):
        chain(add)
    with pytest.raises(ValueError, match="of database 'default'"):
        dispatch_follower(JobFactory(), database="other")


def test_interrupted_follower_check_loses_nothing():
    good, bad = dispatch_follower(JobFactory()), dispatch_follower(JobFactory())
    Job.objects.settle(list(zip(claim(), [SUCCEEDED, FAILED], strict=True)))
    for passed in range(50):
        try:
            with crash_after_statements(passed):
                Job.objects.start_after_groups()
            break
        except DatabaseError:
            blocked = Job.objects.filter(blocked=Blocked.AWAITS_JOBS)
            assert blocked.count() == GroupWait.objects.count()
    assert (state(good), state(bad)) == ("pending", "cancelled")


# --- Other entry points


def test_immediate(settings, collect):
    settings.LEASEQUEUE = {"IMMEDIATE": True}
    jobs = dispatch(chain(add.spec(1, 2), collect.spec(), fail.spec(), add.spec(1, 2)))
    assert (jobs[1].result, jobs[3].status) == ([3], "cancelled")
    with transaction.atomic():
        job, _ = collect.using(after=Group("g")).dispatch()
        add.using(group="g").dispatch(2, 2)
    assert job.wait(0) == [4]


def test_jobs_command_shows_followers():
    def jobs(*arguments):
        call_command("jobs", *arguments, stdout=(out := StringIO()))
        return out.getvalue()

    first, _ = JobFactory(group="g"), JobFactory(group="g", succeeded=True)
    job = dispatch_follower([first, Group("g")])
    assert f"{first.pk}, 'g'" in jobs("show", job.pk)
    assert json.loads(jobs("show", first.pk, "--json"))["followers"] == [job.pk]
    assert "Finished jobs: 1 of 2." in jobs("group", "g")
    assert json.loads(jobs("group", "g", "--json"))["followers"][0]["id"] == job.pk
    with pytest.raises(CommandError, match="group"):
        jobs("group", "")


def test_other_job_with_reused_task_result_id_is_not_followed(settings):
    from tests.support.tasks.django_tasks import answer

    settings.LEASEQUEUE = {"TASK_MODULES": ["tests.support.tasks.django_tasks"]}
    result = answer.enqueue()
    dispatch_follower(result)
    Job.objects.filter(pk=result.id).update(nonce=-1)
    with pytest.raises(JobGone):
        dispatch_follower(result)
