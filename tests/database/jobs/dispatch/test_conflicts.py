"""Tests for the duplicates that are refused, because their holder can't do their work."""

import pickle
from contextlib import contextmanager, nullcontext

import pytest
from asgiref.sync import async_to_sync
from django.db import transaction
from django.utils import timezone

from django_leasequeue import Dedup, Group, chain, dispatched_by
from django_leasequeue.exceptions import DedupConflict
from django_leasequeue.models import Job
from django_leasequeue.testing import moving_clock, run_jobs
from tests.support.job_rows import (
    claim,
    count_statements,
    settle_with_retry,
    table,
    temporary_task,
)
from tests.tasks import add

pytestmark = [pytest.mark.server, pytest.mark.django_db(transaction=True)]

once = add.using(dedup="id")
each_way_to_follow = pytest.mark.parametrize(
    "follow",
    [{"after": Group("g")}, {"after_group": "g"}],
    ids=["after", "after_group"],
)


@pytest.fixture(params=[nullcontext, transaction.atomic], ids=["alone", "in_atomic"])
def refused(request):
    """Return a context manager that expects DedupConflict, and no change to any job."""

    @contextmanager
    def refused(message):
        before = table()
        with request.param(), pytest.raises(DedupConflict, match=message):
            yield
        assert table() == before

    return refused


class TestPredecessors:
    def test_existing_job_is_no_later_stage_of_a_new_chain(self, refused):
        once.dispatch(1, 1)
        with refused("wouldn't wait"):
            Job.objects.dispatch_many(chain(add.spec(0, 0), once.spec(1, 1)))

    def test_two_chains_of_a_batch_cannot_share_a_stage(self, refused):
        chains = [chain(add.spec(n, 0), once.spec(1, 1)) for n in range(2)]
        with refused("wouldn't wait"):
            Job.objects.dispatch_many([*chains[0], *chains[1]])

    def test_predecessor_may_be_a_duplicate_too(self, refused):
        first, other = (add.using(dedup=name).spec(0, 0) for name in "ab")
        Job.objects.dispatch_many([other, *chain(first, once.spec(1, 1))])
        again = Job.objects.dispatch_many(chain(first, once.spec(1, 1)))
        assert [outcome for _, outcome in again] == ["skipped", "skipped"]
        with refused("wouldn't wait"):
            Job.objects.dispatch_many(chain(other, once.spec(1, 1)))

    @each_way_to_follow
    def test_group_may_not_grow_once_the_holder_is_unblocked(self, refused, follow):
        member, follower = add.using(group="g"), once.using(**follow)
        member.dispatch(0, 0)
        follower.dispatch(1, 1)
        assert follower.dispatch(1, 1).outcome == "skipped"
        settle_with_retry(*claim())
        Job.objects.start_after_groups()
        assert follower.dispatch(1, 1).outcome == "skipped"
        with refused("wouldn't wait"):
            Job.objects.dispatch_many([member.spec(0, 0), follower.spec(1, 1)])


class TestGroups:
    """A holder that waits for other jobs might wait for the follower of the group."""

    @each_way_to_follow
    def test_follower_in_the_same_call(self, refused, follow):
        once.using(after=add.dispatch(0, 0)).dispatch(1, 1)
        member = once.using(group="g").spec(1, 1)
        with refused("isn't in group 'g'"):
            Job.objects.dispatch_many([member, add.using(**follow).spec(0, 0)])

    @each_way_to_follow
    def test_stored_follower_counts_while_it_waits(self, refused, follow):
        add.using(group="g").dispatch(0, 0)
        follower, _ = add.using(**follow).dispatch(0, 0)
        once.using(after=follower, even_if_failed=True).dispatch(1, 1)
        with refused("isn't in group 'g'"):
            once.using(group="g").dispatch(1, 1)
        follower.cancel()
        assert once.using(group="g").dispatch(1, 1).outcome == "skipped"

    def test_label_fails_no_batch_and_is_looked_up_once(self):
        def dispatch(group):
            specs = [
                add.using(dedup=f"{n}", group=group).spec(n, 0) for n in range(200)
            ]
            return count_statements(Job.objects.dispatch_many, specs)

        dispatch("old")
        (_, usual), (results, statements) = dispatch("old"), dispatch("new")
        assert {(job.group, outcome) for job, outcome in results} == {
            ("old", "skipped")
        }
        assert statements == usual + 4

    def test_finished_holder_in_its_window_skips(self):
        throttled = add.using(dedup=Dedup("id", ttl=60))
        throttled.dispatch(1, 1)
        run_jobs()
        specs = chain(add.spec(0, 0), throttled.using(group="g").spec(1, 1))
        specs.append(add.using(after_group="g").spec(0, 0))
        assert Job.objects.dispatch_many(specs)[1].outcome == "skipped"


class TestOwnDispatch:
    def run(self, dispatch, dedup, **options):
        """Run a job whose first run calls `dispatch(task)`. Return the pages and the outcome."""
        pages, outcomes = [], []

        def sync(seller_id, page=1):
            pages.append(page)
            if not outcomes:
                try:
                    outcomes.append(dispatch(task).outcome)
                except DedupConflict as error:
                    outcomes.append(str(pickle.loads(pickle.dumps(error))))

        with (
            temporary_task(sync, name="sync", dedup=dedup, **options) as task,
            moving_clock(),
        ):
            task.dispatch(7)
            run_jobs(through=600)
        return pages, *outcomes

    @pytest.mark.parametrize("atomic", [False, True])
    @pytest.mark.parametrize(
        "dispatch",
        [
            lambda task: task.dispatch(7, 2),
            lambda task: async_to_sync(task.adispatch)(7, 2),
            lambda task: Job.objects.dispatch_many([task.spec(7, 2)])[0],
            lambda task: dispatched_by("pages")(task.dispatch)(7, 2),
            lambda task: task.using(dedup=Dedup("id", replace=True)).dispatch(7, 2),
            lambda task: task.using(delay=60).dispatch(7),
            lambda task: task.using(run_at=timezone.now()).dispatch(7),
        ],
        ids=["page", "async", "many", "origin", "replace", "delay", "run_at"],
    )
    def test_other_work_is_refused(self, dispatch, atomic):
        pages, error = self.run(dispatch, "id", atomic=atomic)
        assert pages == [1]
        assert error.endswith("a job needs Dedup(..., debounce=True).")

    def test_debounce_fetches_the_next_page(self):
        dedup = Dedup("id", debounce=True)
        assert self.run(lambda task: task.dispatch(7, 2), dedup) == ([1, 2], "rerun")

    @pytest.mark.parametrize("options", [{"ttl": 3600}, {"until": "removed"}], ids=str)
    def test_id_that_outlasts_its_job_skips_other_work(self, options):
        dedup = Dedup("id", **options)
        assert self.run(lambda task: task.dispatch(7, 2), dedup) == ([1], "skipped")

    @pytest.mark.parametrize("replace", [False, True])
    def test_echo_is_skipped_however_it_passes_the_arguments(self, replace):
        def echo(task):
            return task.dispatch(page=1, seller_id=7)

        dedup = Dedup("id", replace=replace)
        assert self.run(echo, dedup, delay=10) == ([1], "skipped")

    @pytest.mark.parametrize("atomic", [False, True])
    def test_echo_does_not_undo_a_cancel(self, atomic):
        def echo(task):
            Job.objects.all().cancel()
            return task.dispatch(7)

        assert self.run(echo, "id", atomic=atomic) == ([1], "skipped")
