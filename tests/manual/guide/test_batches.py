"""Run the examples of docs/guide/batches.md, also with concurrent producers."""

import re
from contextlib import contextmanager
from datetime import timedelta
from unittest import mock

import pytest
from django.conf import settings
from django.db import connection, transaction

from django_leasequeue.models import Job
from django_leasequeue.testing import moving_clock, run_jobs, simulate_crash
from tests.support import documents
from tests.support.helpers import Pause, eventually, in_thread, paused, together

on_server = pytest.mark.skipif(
    settings.DATABASE == "sqlite", reason="SQLite has one writer at a time"
)


@pytest.fixture
def page(manual):
    return manual("guide/batches.md")


@contextmanager
def uncommitted(function):
    """Call `function` in another thread's transaction, which commits after the block."""
    pause = Pause("the commit")

    def call():
        with transaction.atomic():
            function()
            pause.hold()

    with in_thread(call):
        try:
            pause.wait()
            yield
        finally:
            pause.resume()


class Carrier:
    """The receiver of the events. Each of `before_answers` is called during one request."""

    def __init__(self, page, *, lock=True):
        if not lock:
            page.text = re.sub(r".*Seller\.objects\.select_for_update.*", "", page.text)
        page.run()
        self.add_event = page.shop.tasks.add_event
        self.events = page.shop.models.Event.objects
        self.batches, self.before_answers = [], []
        page.shop.shipping.send_events = self.receive

    def receive(self, events):
        if self.before_answers:
            self.before_answers.pop(0)()
        self.batches.append(list(events.values()))


@pytest.fixture
def carrier(page):
    return Carrier(page)


def fail():
    raise OSError


def succeed():
    pass


def test_events_of_ten_seconds_share_a_request(carrier):
    with moving_clock():
        for seller_id, data in [(1, "a"), (2, "x"), (1, "b")]:
            carrier.add_event(seller_id, data)
        assert len(run_jobs(through=11)) == 2
    assert carrier.batches == [["a", "b"], ["x"]]
    assert not carrier.events.exists()


def test_event_that_arrives_during_a_request_waits_for_the_next_batch(carrier):
    carrier.before_answers = [lambda: carrier.add_event(1, "b")]
    with moving_clock() as clock:
        carrier.add_event(1, "a")
        clock.move(11)
        run_jobs()
        assert carrier.batches == [["a"]]
        clock.move(1)
        carrier.add_event(1, "c")
        job = Job.objects.get()
        assert job.run_at == job.last_attempted_at + timedelta(seconds=10)
        run_jobs(through=11)
    assert carrier.batches == [["a"], ["b", "c"]]


def test_order_survives_a_failed_attempt(carrier):
    carrier.events.bulk_create(
        carrier.events.model(seller_id=1, data=number) for number in range(149)
    )
    carrier.add_event(1, 149)
    carrier.before_answers = [succeed, fail]
    with moving_clock() as clock:
        clock.move(11)
        assert [run.word for run in run_jobs(raises=False)] == ["to be retried"]
        carrier.add_event(1, 150)
        assert [run.word for run in run_jobs(through=60)] == ["succeeded"]
    assert carrier.batches == [list(range(100)), list(range(100, 151))]


@pytest.mark.parametrize(("rerun", "sent"), [(True, [["a"], ["b"]]), (False, [["a"]])])
def test_rerun_sends_an_event_that_follows_the_last_query(page, rerun, sent):
    if not rerun:
        page.text = page.text.replace(", debounce=True, max_delay=10", "")
    page.text = page.text.replace(
        "\n@transaction.atomic", "    shipping.after_loop()\n\n@transaction.atomic"
    )
    carrier, late = Carrier(page), ["b"]
    page.shop.shipping.after_loop = lambda: late and carrier.add_event(1, late.pop())
    carrier.add_event(1, "a")
    run_jobs(through=60)
    assert carrier.batches == sent


def test_batch_is_sent_again_with_the_same_ids_if_the_deletion_is_lost(page):
    page.run()
    send = page.shop.shipping.send_events
    page.shop.tasks.add_event(1, "a")
    Job.objects.all().run_now()
    with mock.patch("django.db.models.QuerySet.delete", side_effect=OSError):
        run_jobs(raises=False)
    run_jobs(through=60)
    assert send.mock_calls == [mock.call({1: "a"})] * 2


@pytest.mark.parametrize("cure", ["next event", "retry"])
def test_rows_outlast_a_job_that_fails_for_good(carrier, cure):
    carrier.add_event(1, "a")
    carrier.before_answers = [fail] * 20
    assert run_jobs(through=7200, raises=False)[-1].word == "failed"
    assert (carrier.batches, carrier.events.count()) == ([], 1)
    if cure == "retry":
        Job.objects.get().retry()
    else:
        carrier.add_event(1, "b")
    run_jobs(through=60)
    assert carrier.batches == [["a"] if cure == "retry" else ["a", "b"]]


@on_server
def test_without_the_lock_a_later_id_overtakes_but_no_row_is_lost(page):
    carrier = Carrier(page, lock=False)
    with (
        paused(carrier.events, "create", after=True) as first,
        in_thread(lambda: carrier.add_event(1, "a")),
    ):
        first.wait()
        carrier.add_event(1, "b")
        run_jobs(through=60)
        first.resume()
    run_jobs(through=60)
    assert carrier.batches == [["b"], ["a"]]


@on_server
def test_second_producer_waits_for_the_first(carrier):
    statements = []

    def record(execute, sql, *args):
        if "shop_" in sql:
            statements.append(sql)
        return execute(sql, *args)

    def add_second():
        with connection.execute_wrapper(record):
            carrier.add_event(1, "b")

    with (
        paused(carrier.events, "create", after=True) as first,
        in_thread(lambda: carrier.add_event(1, "a")),
    ):
        first.wait()
        with in_thread(add_second):
            eventually(lambda: statements)
            carrier.add_event(2, "x")
            run_jobs(through=60)
            first.resume()
    assert re.search("shop_seller.* FOR UPDATE", statements[0])
    run_jobs(through=60)
    assert carrier.batches == [["x"], ["a", "b"]]


@on_server
@pytest.mark.parametrize("lock", [True, False])
def test_pending_job_waits_for_an_uncommitted_event(page, lock):
    carrier = Carrier(page, lock=lock)
    carrier.add_event(1, "a")
    Job.objects.all().run_now()
    with uncommitted(lambda: carrier.add_event(1, "b")):
        assert not run_jobs()
    run_jobs(through=60)
    assert carrier.batches == [["a", "b"]]


@on_server
@pytest.mark.parametrize("earlier", [[], ["b"]], ids=["first rerun", "second rerun"])
def test_event_that_is_committed_after_the_last_query_is_sent(page, earlier):
    page.text = page.text.replace(
        "\n@transaction.atomic", "    shipping.after_loop()\n\n@transaction.atomic"
    )
    carrier = Carrier(page)
    carrier.add_event(1, "a")
    Job.objects.all().run_now()
    with paused(page.shop.shipping, "after_loop") as run, in_thread(run_jobs):
        run.wait()
        for data in earlier:
            carrier.add_event(1, data)
        with uncommitted(lambda: carrier.add_event(1, "c")):
            # The lock keeps the worker from ending the run before the commit.
            with transaction.atomic():
                assert not Job.objects.select_for_update(skip_locked=True)
            run.resume()
    run_jobs(through=60)
    assert carrier.batches == [["a"], [*earlier, "c"]]


class Labels:
    """The page's table of requests, which another program fills."""

    def __init__(self, page):
        page.run()
        [self.sql] = documents.blocks("sql", page.text)
        self.tasks = page.shop.tasks
        self.requests = page.shop.models.LabelRequest.objects

    def insert(self, *order_ids):
        with connection.cursor() as cursor:
            for order_id in order_ids:
                cursor.execute(self.sql.replace("42", str(order_id)))

    def list_dispatched(self):
        jobs = Job.objects.of_task(self.tasks.create_label)
        return sorted(job.args[0] for job in jobs)


@pytest.fixture
def labels(page):
    return Labels(page)


def test_each_row_becomes_one_job_despite_a_crash(labels):
    labels.insert(1, 2, 2)
    with simulate_crash(task=labels.tasks.dispatch_labels):
        run_jobs(through=35, schedules=True)
    assert labels.list_dispatched() == [1, 2, 2]
    assert not labels.requests.exists()


def test_rows_of_a_failed_run_wait_for_the_next_tick(labels):
    labels.insert(1)
    dispatch_many, errors = Job.objects.dispatch_many, [OSError]

    def dispatch_and_fail_once(specs):
        dispatch_many(specs)
        if errors:
            raise errors.pop()

    with mock.patch.object(Job.objects, "dispatch_many", dispatch_and_fail_once):
        runs = run_jobs(through=35, schedules=True, raises=False)
    assert (runs[0].word, labels.list_dispatched()) == ("failed", [1])


@on_server
def test_row_with_a_lower_id_may_be_committed_later(labels):
    # With this many ids in one DELETE, MySQL would scan the table and wait for row 1.
    later = [*range(2, 100)]
    with uncommitted(lambda: labels.insert(1)):
        labels.insert(*later)
        labels.tasks.dispatch_labels.dispatch()
        run_jobs()
        assert labels.list_dispatched() == later
    labels.tasks.dispatch_labels.dispatch()
    run_jobs()
    assert labels.list_dispatched() == [1, *later]


@on_server
def test_overlapping_runs_and_producers_make_one_job_for_each_row(labels):
    dispatch = transaction.atomic(lambda: labels.tasks.dispatch_labels())
    labels.insert(0)
    with uncommitted(dispatch):
        together(2, lambda number: labels.insert(1 + number, 3 + number))
        dispatch()
    assert labels.list_dispatched() == [0, 1, 2, 3, 4]
    assert not labels.requests.exists()
