"""Tests for waking idle workers with PostgreSQL's LISTEN/NOTIFY."""

import contextlib
from datetime import timedelta
from types import SimpleNamespace
from unittest import mock

import pytest
from django.db import OperationalError, connection, connections, transaction
from django.db.migrations.writer import MigrationWriter

from django_leasequeue import db
from django_leasequeue.db import DatabaseNow
from django_leasequeue.models import Job, Queue
from django_leasequeue.operations import (
    ForgetWorkers,
    NotifyWorkers,
    UpdateNotifyTriggers,
)
from django_leasequeue.outcomes import RetryLater, Succeeded
from django_leasequeue.worker.connections.statement_timeout import StatementTimeout
from django_leasequeue.worker.sleeping import FALLBACK_POLL_SECONDS, Wakeup
from django_leasequeue.worker.wakeups import idle
from django_leasequeue.worker.wakeups.idle import NotificationSleep, NotifyListenerState
from tests.support.databases.drivers import made_up_backend_pid, skip_with_psycopg2
from tests.support.helpers import DEADLINE, eventually, in_thread, paused
from tests.support.job_rows import claim
from tests.support.notify_listeners import (
    listener_pids,
    open_listening_session,
    read_payloads,
)
from tests.support.workers import options
from tests.tasks import add

pytestmark = [
    pytest.mark.server,
    pytest.mark.django_db(transaction=True),
    skip_with_psycopg2,
]
# Longer than any test's timeout, so a sleep of this length only returns if it is interrupted.
FOREVER_SECONDS = 10 * DEADLINE


@pytest.fixture(autouse=True)
def require_postgresql():
    if connection.vendor != "postgresql":
        pytest.skip("Requires PostgreSQL's LISTEN/NOTIFY")


@pytest.fixture
def listening_session():
    """Yield a listening database session. The test calls wait() on it when needed."""
    with open_listening_session() as session:
        yield session


def count_notifications(session):
    """Return the number of new notifications from the transactions committed so far."""
    return len(read_payloads(session))


# --- The triggers


def test_dispatch_only_notifies_waiting_workers(listening_session):
    add.dispatch(1, 2)
    assert count_notifications(listening_session) == 0
    listening_session.start_waiting()
    add.dispatch(1, 2)
    assert count_notifications(listening_session) == 1
    listening_session.stop_waiting()
    add.dispatch(1, 2)
    assert count_notifications(listening_session) == 0


def test_dispatch_many_notifies_once(listening_session):
    listening_session.start_waiting()
    Job.objects.dispatch_many([add.spec(1, n) for n in range(50)])
    assert count_notifications(listening_session) == 1


def test_notification_names_each_queue_once(listening_session):
    listening_session.start_waiting()
    queues = ["mail", "default", "mail"]
    Job.objects.dispatch_many([add.using(queue=name).spec(1, 2) for name in queues])
    assert sorted(read_payloads(listening_session)) == ["default", "mail"]
    Job.objects.filter(queue="mail").update(run_at=DatabaseNow(-60))
    assert read_payloads(listening_session) == ["mail"]


def test_notification_is_sent_on_commit(listening_session):
    listening_session.start_waiting()
    with transaction.atomic():
        add.dispatch(1, 2)
        assert count_notifications(listening_session) == 0
    assert count_notifications(listening_session) == 1


def test_rollback_sends_no_notification(listening_session):
    listening_session.start_waiting()
    with contextlib.suppress(ZeroDivisionError), transaction.atomic():
        add.dispatch(1, 2)
        1 / 0  # noqa: B018
    assert count_notifications(listening_session) == 0


def test_repeatable_read_dispatch_sees_new_listener(listening_session):
    """If listeners were stored in a table, the transaction's snapshot would hide this one."""
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
        cursor.execute("SELECT 1 FROM leasequeue_job")
        listening_session.start_waiting()
        add.dispatch(1, 2)
    assert count_notifications(listening_session) == 1


def claim_and_settle(outcome):
    [job] = claim()
    Job.objects.settle([(job, outcome)])


def claim_and_release():
    [job] = claim()
    Job.objects.release(job.token)


@pytest.mark.parametrize(
    ("change", "times"),
    [
        (lambda: claim(), 0),
        (lambda: claim_and_settle(Succeeded(None)), 0),
        (lambda: claim_and_settle(RetryLater(timedelta(0), {})), 1),
        (claim_and_release, 1),
        (lambda: Job.objects.update(run_at=DatabaseNow(-60)), 1),
        (lambda: Job.objects.update(run_at=DatabaseNow(60)), 0),
        (lambda: Job.objects.update(priority=3), 0),
        (lambda: (Job.objects.update(blocked=1), Job.objects.update(blocked=0)), 1),
        (lambda: Job.objects.all().change(priority=3), 0),
        (lambda: Job.objects.all().change(queue="mail"), 1),
    ],
    ids=[
        *["claim", "success", "retry", "release", "earlier", "later", "priority"],
        *["unblocked", "other priority", "other queue"],
    ],
)
def test_update_only_notifies_when_job_becomes_due(listening_session, change, times):
    add.using(max_attempts=3).dispatch(1, 2)
    listening_session.start_waiting()
    change()
    assert count_notifications(listening_session) == times


def test_resuming_queue_notifies_workers(listening_session):
    """Resuming changes no job's row, so no trigger fires."""
    Queue.objects.pause("mail")
    listening_session.start_waiting()
    Queue.objects.resume("mail")
    assert count_notifications(listening_session) == 1
    Queue.objects.resume("mail")
    assert count_notifications(listening_session) == 0


def test_job_table_in_other_schema_does_not_notify(listening_session):
    listening_session.start_waiting()
    with connection.cursor() as cursor:
        cursor.execute("CREATE SCHEMA neighbour")
        try:
            cursor.execute("SET search_path = neighbour")
            cursor.execute(
                "CREATE TABLE leasequeue_job"
                " (LIKE public.leasequeue_job INCLUDING DEFAULTS)"
            )
            for statement in db.create_notify_triggers_sql(
                connection, "leasequeue_job"
            ):
                cursor.execute(statement)
            job = Job(id=1, queue="q", task="t")
            job.run_at = job.created_at = DatabaseNow()
            job.save(force_insert=True)
            assert count_notifications(listening_session) == 0
        finally:
            cursor.execute("SET search_path = public")
            cursor.execute("DROP SCHEMA neighbour CASCADE")


def test_trigger_works_after_schema_rename(listening_session):
    """The trigger function doesn't refer to any name that a project might change."""
    listening_session.start_waiting()
    with connection.cursor() as cursor:
        cursor.execute("ALTER SCHEMA public RENAME TO renamed")
        try:
            cursor.execute("SET search_path = renamed")
            add.dispatch(1, 2)
        finally:
            cursor.execute("ALTER SCHEMA renamed RENAME TO public")
            cursor.execute("SET search_path = public")
    assert count_notifications(listening_session) == 1


def trigger_names():
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT tgname FROM pg_trigger WHERE NOT tgisinternal"
            " AND tgrelid = 'leasequeue_job'::regclass AND tgname <> 'leasequeue_stamp'"
        )
        return {name for (name,) in cursor.fetchall()}


def run_operation(operation, method_name):
    from django.db.migrations.executor import MigrationExecutor

    state = MigrationExecutor(connection).loader.project_state()
    with connection.schema_editor() as editor:
        getattr(operation, method_name)("leasequeue", editor, state, state)


def test_trigger_operations_are_reversible_and_idempotent():
    both = {"leasequeue_inserted", "leasequeue_made_due"}
    assert trigger_names() == both
    for operation, method_name, expected in [
        (NotifyWorkers(), "database_backwards", set()),
        (NotifyWorkers(), "database_backwards", set()),
        (ForgetWorkers(), "database_backwards", both),
        (NotifyWorkers(), "database_forwards", both),
        (UpdateNotifyTriggers(), "database_forwards", both),
        (UpdateNotifyTriggers(), "database_backwards", both),
        (ForgetWorkers(), "database_forwards", set()),
        (NotifyWorkers(), "database_forwards", both),
    ]:
        run_operation(operation, method_name)
        assert trigger_names() == expected


@pytest.mark.parametrize("operation", [NotifyWorkers(), ForgetWorkers()])
def test_trigger_operations_can_be_serialized(operation):
    text, imports = MigrationWriter.serialize(operation)
    name = type(operation).__name__
    assert "".join(text.split()) == f"django_leasequeue.operations.{name}()"
    assert imports == {"import django_leasequeue.operations"}
    assert operation.describe() and operation.migration_name_fragment


# --- Listening sessions


def test_idle_listening_session_is_terminated():
    """The server ends the session of a worker that is frozen or whose machine is gone."""
    with open_listening_session(idle_seconds=1) as frozen:
        frozen.start_waiting()
        eventually(lambda: not listener_pids())
        with pytest.raises(OperationalError):
            frozen.ping()


@pytest.fixture
def listener():
    """Yield a Listener, with its Wakeup attached as `listener.wakeup`."""
    with open_listener() as instance:
        yield instance


@contextlib.contextmanager
def open_listener(**changes):
    """Yield a NotificationSleep for a process that holds `instance.held_jobs` jobs."""
    wakeup = Wakeup()
    instance = NotificationSleep(options(**changes), wakeup, lambda: instance.held_jobs)
    instance.wakeup, instance.held_jobs = wakeup, 0
    try:
        yield instance
    finally:
        with mock.patch.object(idle, "_THREAD_JOIN_TIMEOUT_SECONDS", DEADLINE):
            instance.close()
    assert not instance._listener_thread.is_alive()


def discard_wakeups(listener):
    """Wait until the listener's thread has finished its iteration, and discard its wake-ups."""
    with paused(listener, "_get_next_wakeup_time") as next_iteration:
        listener._listener_wakeup_pipe.wake()
        next_iteration.wait()
        listener.wakeup.sleep(0)


def sleep_until_subscribed(listener):
    """Call sleep() as the worker does, until dispatches send notifications."""
    while listener._subscription_state is not NotifyListenerState.WAITING:
        listener.sleep(FOREVER_SECONDS)
    discard_wakeups(listener)


def sleep_until_waiting(listener):
    """Subscribe, and wait until only a notification can end the next sleep."""
    sleep_until_subscribed(listener)
    eventually(lambda: not listener._extra_poll_times)
    discard_wakeups(listener)


def dispatch_during_sleep(listener):
    """Dispatch a job once the listener sleeps, and wait for the sleep to end."""
    with in_thread(lambda: listener.sleep(FOREVER_SECONDS)):
        eventually(lambda: listener._is_worker_asleep)
        add.dispatch(1, 2)


def test_dispatch_wakes_listener(listener):
    sleep_until_waiting(listener)
    for _ in range(3):
        dispatch_during_sleep(listener)
    assert Job.objects.count() == 3


def test_notification_since_last_poll_ends_next_sleep_immediately(listener):
    sleep_until_waiting(listener)
    add.dispatch(1, 2)
    eventually(lambda: listener._pending_notifications)
    listener.sleep(FOREVER_SECONDS)
    assert listener._pending_notifications == 0


@pytest.mark.parametrize("seconds_to_subscribe", [0, 1])
def test_listener_polls_again_for_missed_notification(
    listener, monkeypatch, seconds_to_subscribe
):
    """A job isn't missed if a worker starts waiting between its INSERT and its commit."""
    # Stop the listener's clock, so that its extra polls can't precede the commit.
    now = 0
    monkeypatch.setattr(idle, "clock", SimpleNamespace(now=lambda: now))
    with (
        transaction.atomic(),
        paused(db.NotifyListener, "start_waiting") as subscription,
        in_thread(lambda: sleep_until_subscribed(listener)),
    ):
        subscription.wait()
        add.dispatch(1, 2)
        now += seconds_to_subscribe
        subscription.resume()
    now += FALLBACK_POLL_SECONDS / 2
    assert listener.wakeup.sleep(DEADLINE)
    assert listener._pending_notifications == 0


def test_listener_backs_off_after_too_many_notifications(listener, monkeypatch):
    sleep_until_waiting(listener)
    monkeypatch.setattr(idle, "_MAX_NOTIFICATION_PAUSE_SECONDS", FOREVER_SECONDS)
    listener._notification_pause_seconds = FOREVER_SECONDS
    for _ in range(idle._MAX_PENDING_NOTIFICATIONS):
        add.dispatch(1, 2)
    eventually(lambda: listener._subscription_state is NotifyListenerState.SUSPENDED)
    assert listener_pids() == set()
    # While it backs off, the worker still finds jobs by polling at a short interval.
    assert listener.poll_interval <= 0.2


def test_listener_backs_off_after_wakeups_without_jobs(listener):
    with mock.patch.object(idle, "_MAX_EMPTY_WAKEUPS", 3):
        for _ in range(3):
            sleep_until_waiting(listener)
            dispatch_during_sleep(listener)
        eventually(lambda: not listener_pids())
    # The listener resumes waiting for notifications shortly afterwards.
    discard_wakeups(listener)
    sleep_until_waiting(listener)


def test_listener_reconnects_after_connection_loss(listener, caplog):
    sleep_until_waiting(listener)
    [pid] = listener_pids()
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_terminate_backend(%s)", [pid])

    def replaced():
        listener.sleep(0.01)
        return listener_pids() - {pid}

    eventually(replaced)
    sleep_until_waiting(listener)
    dispatch_during_sleep(listener)
    assert "Cannot listen for jobs, retrying" in caplog.text


def test_listener_polls_behind_pooler(listener):
    with made_up_backend_pid():
        listener.sleep(0)
        listener._listener_thread.join(DEADLINE)
    assert not listener._listener_thread.is_alive()
    assert listener.poll_interval == 0.2


# --- Several listeners


def wait_until_ranked(listener):
    """Sleep as the worker does, until the listener waits and has announced its load."""
    sleep_until_waiting(listener)
    eventually(lambda: listener._peers.announced_load == listener.held_jobs)


@pytest.fixture
def two_peers():
    """Yield two idle listeners in the order of their ranks."""
    with open_listener() as second, open_listener() as first:
        wait_until_ranked(second)
        wait_until_ranked(first)
        eventually(lambda: second.relies_on_peers)
        yield first, second


def is_notified(listener, queue="default"):
    """Dispatch a job, and return whether it ends the listener's next sleep."""
    listener._pending_notifications = listener._ignored_notifications = 0
    add.using(queue=queue).dispatch(1, 2)
    eventually(
        lambda: listener._pending_notifications or listener._ignored_notifications
    )
    return bool(listener._pending_notifications)


@pytest.mark.parametrize(
    "selection", [{"queues": "default,other"}, {"exclude": "mail"}], ids=str
)
def test_job_of_another_queue_is_ignored(selection):
    with open_listener(**selection) as listener:
        sleep_until_waiting(listener)
        assert not is_notified(listener, "mail")
        assert is_notified(listener, "other")


def test_notification_without_queue_wakes_workers_of_any_queue():
    with open_listener(queues="mail") as listener:
        sleep_until_waiting(listener)
        db.notify_workers("default", Job._meta.db_table)
        listener.sleep(FOREVER_SECONDS)


def test_job_wakes_only_the_first_peer(two_peers):
    first, second = two_peers
    assert not is_notified(second)
    eventually(lambda: first._pending_notifications)
    assert not first.relies_on_peers


def test_workers_of_overlapping_queues_do_not_rely_on_each_other():
    with open_listener() as wildcard, open_listener(queues="mail") as mail:
        wait_until_ranked(wildcard)
        wait_until_ranked(mail)
        assert is_notified(wildcard)


def take_long_job(listener):
    listener.held_jobs = 1
    listener.record_jobs_found()


@pytest.mark.parametrize(
    "change",
    [take_long_job, NotificationSleep.record_unavailable, NotificationSleep.close],
)
def test_next_peer_takes_over_and_polls(two_peers, change):
    first, second = two_peers
    change(first)
    eventually(lambda: not second.relies_on_peers)
    assert second.wakeup.sleep(DEADLINE)
    assert is_notified(second)


@pytest.mark.parametrize(
    ("is_woken", "seconds_overdue", "is_evicted"),
    [(False, 1, True), (False, 0.001, False), (True, 1, False)],
    ids=["neglected job", "new job", "job that it has unblocked"],
)
def test_only_neglected_job_evicts_first_peer(
    listener, listening_session, is_woken, seconds_overdue, is_evicted
):
    wait_until_ranked(listener)
    listening_session.announce("frozen 0")
    eventually(lambda: listener.relies_on_peers)
    with mock.patch.object(listener.wakeup, "sleep", return_value=is_woken):
        listener.sleep(1)
    listener.record_jobs_found(seconds_overdue)
    # The listener sends any eviction before it announces this.
    take_long_job(listener)
    eventually(lambda: listener._peers.announced_load == 1)
    assert listener.relies_on_peers is not is_evicted


@pytest.mark.parametrize(("peers_ahead", "periods"), [(0, 100), (1, 1), (3, 3)])
def test_long_poll_interval_is_shortened_behind_peers(
    listener, listening_session, peers_ahead, periods
):
    """The peers may be dead, and then nobody reacts to a job."""
    wait_until_ranked(listener)
    for number in range(peers_ahead):
        listening_session.announce(f"dead{number} 0")
    eventually(lambda: len(listener._peers.ahead) == peers_ahead)
    with mock.patch.object(listener.wakeup, "sleep", return_value=False) as sleep:
        listener.sleep(100 * FALLBACK_POLL_SECONDS)
    seconds = sum(call.args[0] for call in sleep.call_args_list)
    assert seconds == periods * FALLBACK_POLL_SECONDS


def test_evicted_listener_announces_itself_again(listener, listening_session):
    wait_until_ranked(listener)
    [announcement] = read_payloads(listening_session, announcements=True)
    listening_session.announce(f"evict:{announcement.split()[0]}")
    eventually(
        lambda: announcement in read_payloads(listening_session, announcements=True)
    )


def test_listener_forgets_peers_when_its_connection_is_lost(
    listener, listening_session
):
    """It would miss their announcements that they are full."""
    wait_until_ranked(listener)
    listening_session.announce("peer 0")
    eventually(lambda: listener.relies_on_peers)
    listener.record_unavailable()
    eventually(lambda: listener._peers.announced_load is None)
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_terminate_backend(%s)", [*listener_pids()])
    eventually(lambda: not listener.relies_on_peers)


def test_listener_backs_off_after_many_ignored_notifications(monkeypatch):
    monkeypatch.setattr(idle, "_IGNORED_NOTIFICATION_WINDOW_SECONDS", FOREVER_SECONDS)
    with open_listener(queues="mail") as listener:
        sleep_until_waiting(listener)
        for _ in range(idle._MAX_IGNORED_NOTIFICATIONS):
            add.dispatch(1, 2)
        eventually(lambda: not listener_pids())


def test_statement_timeout_connection_bypasses_pool():
    """The project's keepalive options still override the defaults."""
    connection = connections["default"]
    connection.close()
    original_settings = connection.settings_dict
    connection.settings_dict = {
        **original_settings,
        "OPTIONS": {**original_settings["OPTIONS"], "pool": True, "keepalives_idle": 3},
    }
    try:
        with StatementTimeout("default"):
            options = connection.settings_dict["OPTIONS"]
        assert "pool" not in options
        assert (options["keepalives_idle"], options["keepalives_count"]) == (3, 3)
    finally:
        connection.settings_dict = original_settings
