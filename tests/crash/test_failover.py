"""Real workers whose PostgreSQL primary is replaced by its standby, as in the manual."""

import json
import signal
import textwrap
from collections import Counter
from pathlib import Path

import pytest
from django.conf import settings
from django.core.management import call_command
from django.db import connection

from django_leasequeue import chain
from django_leasequeue.models import Job, Queue
from tests import tasks
from tests.models import Effect
from tests.support import documents
from tests.support.databases import private_server
from tests.support.helpers import eventually
from tests.support.job_rows import row
from tests.support.processes import ROOT
from tests.support.workers import expire_leases, status_counts

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(settings.DATABASE != "postgres", reason="Uses PostgreSQL"),
]
PAGE = (ROOT / "docs/reference/scaling.md").read_text()
# Renewals and the worker's statement timeout are fractions of the lease.
SHORT_LEASE = {"LEASE": 36, "SAFETY_BUFFER": 2}


def get_documented_options():
    [block] = [b for b in documents.blocks("python", PAGE) if "read-write" in b]
    entry = {}
    exec(block, {"DATABASES": {"default": entry}})
    return entry["OPTIONS"]


@pytest.fixture
def pair():
    """Yield a primary and a standby, which the default alias reaches as documented."""
    from tests.support.databases import replication

    with replication.run_replicated_pair() as pair:
        replication.query(pair.primary, "CREATE DATABASE shop")
        with private_server.override_default_database(
            NAME="shop",
            USER="leasequeue",
            HOST="127.0.0.1,127.0.0.1",
            PORT=pair.ports,
            OPTIONS=get_documented_options(),
        ):
            call_command("migrate", run_syncdb=True, verbosity=0)
            yield pair


@pytest.fixture
def start_worker(pair, worker_process):
    options = {**get_documented_options(), "port": pair.ports}
    environment = {
        "LEASEQUEUE_TEST_POSTGRES_URL": "postgres://leasequeue@127.0.0.1,127.0.0.1",
        "LEASEQUEUE_TEST_OPTIONS": json.dumps(options),
        "LEASEQUEUE_TEST_NAMES": json.dumps({"default": "shop", "other": "shop"}),
    }
    return lambda **changes: worker_process(settings=changes, env=environment)


def fail_over(pair, **options):
    connection.close()
    pair.fail_over(**options)


def stop(worker):
    worker.send(signal.SIGTERM)
    assert worker.wait() == 0
    assert "Traceback" not in worker.output


@pytest.mark.parametrize("is_silent", [False, True], ids=["refusing", "silent"])
def test_running_job_keeps_its_lease(pair, start_worker, announcement, is_silent):
    pair.replicate_synchronously()
    job = tasks.announce_then_wait.dispatch(announcement.path, "kept").job
    worker = start_worker(**SHORT_LEASE)
    announcement.wait()
    fail_over(pair, is_silent=is_silent)
    lease_end = row(job)["processing_until"]
    later = tasks.add.dispatch(1, 2).job
    eventually(lambda: row(later)["status"] == "succeeded")
    eventually(lambda: row(job)["processing_until"] > lease_end)
    announcement.release()
    eventually(lambda: row(job)["status"] == "succeeded")
    assert (row(job)["claims"], row(job)["recoveries"]) == (1, 0)
    stop(worker)


def test_synchronous_failover_under_load_loses_and_doubles_nothing(
    pair, start_worker, announcement, tmp_path
):
    pair.replicate_synchronously()
    runs, count = tmp_path / "runs", 100
    atomic, plain = tasks.record_effect_atomically, tasks.record_run
    keyed = plain.using(concurrency="one at a time")
    links = [plain.spec(str(runs), f"link-{n}") for n in range(count)]
    others = []
    for n in range(count):
        if n == count // 4:
            others.append(tasks.announce_then_wait.spec(announcement.path))
        others += [
            atomic.spec(f"atomic-{n}"),
            plain.spec(str(runs), f"plain-{n}"),
            keyed.spec(str(runs), f"keyed-{n}"),
        ]
    Job.objects.dispatch_many([*chain(*links), *others])
    workers = [start_worker(), start_worker()]
    announcement.wait()
    fail_over(pair)
    announcement.release()
    eventually(lambda: set(status_counts()) == {"succeeded"}, timeout=240)
    effects = Counter(Effect.objects.values_list("name", flat=True))
    assert (len(effects), set(effects.values())) == (count, {1})
    lines = runs.read_text().split()
    assert len(lines) == len(set(lines)) == 3 * count
    finished_links = [line for line in lines if line.startswith("link")]
    assert finished_links == [f"link-{n}" for n in range(count)]
    for worker in workers:
        worker.send(signal.SIGTERM)
    assert [worker.wait() for worker in workers] == [0, 0]


def test_job_does_not_start_before_the_standby_has_its_claim(
    pair, start_worker, announcement
):
    """Cancelling a commit that waits for the standby would report it as successful."""
    pair.replicate_synchronously()
    Queue.objects.pause("default")
    job = tasks.announce_then_wait.dispatch(announcement.path).job
    worker = start_worker(**SHORT_LEASE)
    worker.wait_for("Starting the worker")
    pair.stop_replication()
    with connection.cursor() as cursor:
        cursor.execute("SET synchronous_commit = local")
    Queue.objects.resume("default")
    worker.wait_for("Cannot claim jobs, retrying")
    assert pair.count_unconfirmed_commits() and announcement.is_silent()
    fail_over(pair)
    assert row(job)["claims"] == 0
    Queue.objects.resume("default")
    announcement.wait()
    announcement.release()
    eventually(lambda: row(job)["status"] == "succeeded")
    assert row(job)["claims"] == 1 and announcement.is_silent()
    stop(worker)


def test_asynchronous_failover_repeats_the_work_that_it_lost(
    pair, start_worker, announcement, tmp_path
):
    runs = str(tmp_path / "runs")
    lost_outcome = tasks.announce_then_wait.dispatch(announcement.path).job
    lost_claim = tasks.record_run.using(delay=3600).dispatch(runs, "lost-claim").job
    lost_cancel = tasks.add.using(delay=3600).dispatch(1, 2).job
    worker = start_worker()
    announcement.wait()
    pair.stop_replication()
    announcement.release()
    lost_dispatch = tasks.record_run.dispatch(runs, "lost-dispatch").job
    Job.objects.filter(pk=lost_claim.pk).run_now()
    lost_cancel.cancel()
    eventually(lambda: status_counts() == {"succeeded": 3, "cancelled": 1})
    fail_over(pair)
    assert dict(Job.objects.values_list("pk", "status")) == {
        lost_outcome.pk: "running",
        lost_claim.pk: "pending",
        lost_cancel.pk: "pending",
    }
    assert lost_dispatch.pk > lost_cancel.pk
    Job.objects.pending().run_now()
    expire_leases(Job.objects.filter(pk=lost_outcome.pk))
    announcement.wait()
    announcement.release()
    eventually(lambda: status_counts() == {"succeeded": 3})
    assert Counter(Path(runs).read_text().split()) == {
        "lost-claim": 2,
        "lost-dispatch": 1,
    }
    stop(worker)


def lose_a_running_job(pair, start_worker, announcement):
    """Fail over while a job runs that the standby has never heard of; return (job, worker)."""
    pair.stop_replication()
    job = tasks.announce_then_wait.dispatch(announcement.path, "old").job
    worker = start_worker()
    announcement.wait()
    fail_over(pair)
    return job, worker


def test_outcome_of_a_lost_job_is_not_stored_for_the_job_that_reuses_its_id(
    pair, start_worker, announcement
):
    lost, worker = lose_a_running_job(pair, start_worker, announcement)
    new = tasks.announce_then_wait.dispatch(announcement.path, "new").job
    assert new.pk == lost.pk
    assert announcement.wait().endswith(" new")
    with pytest.raises(Job.DoesNotExist):
        lost.refresh_from_db()
    announcement.release(2)
    eventually(lambda: row(new)["status"] == "succeeded")
    stop(worker)
    assert (row(new)["result"], row(new)["claims"]) == ("new", 1)


def test_documented_statement_skips_the_lost_ids(pair, start_worker, announcement):
    lost, _ = lose_a_running_job(pair, start_worker, announcement)
    statement = textwrap.dedent(PAGE.split("```sql\n")[1].split("```")[0])
    with connection.cursor() as cursor:
        cursor.execute(statement)
    assert tasks.add.dispatch(1, 2).job.pk > lost.pk
    announcement.release()
