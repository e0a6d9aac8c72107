"""`manage.py jobs`: what each verb shows, does, says and exits with."""

import io
import json
import sys

import pytest
from django.conf import settings
from django.core.management import CommandError, call_command
from django.db import OperationalError
from django.db.models import TextField, Value
from django.utils import translation

from django_leasequeue import cron, every
from django_leasequeue.db import DatabaseNow
from django_leasequeue.jobs import batching, search
from django_leasequeue.management import job_reports
from django_leasequeue.management.commands.jobs import VERBS
from django_leasequeue.models import GroupWait, Job, Queue, Schedule
from django_leasequeue.states import Status
from django_leasequeue.tasks import registry
from django_leasequeue.time_formats import local_time
from tests.admin.pages import NOON, limit_figures, step_of
from tests.support.factories import JobFactory, make_worker
from tests.support.helpers import failing
from tests.support.job_rows import ids, locked, row, statements, table, temporary_task
from tests.support.scheduling import STEP, a_schedule, tick

pytestmark = pytest.mark.django_db(databases=["default", "other"])

EVIL = "\x1b[2J\x1b]0;owned\x07[red]"


class Said:
    def __init__(self, code, out, err):
        self.code, self.out, self.err = code, out, err

    @property
    def json(self):
        return json.loads(self.out)

    @property
    def lines(self):
        return self.out.splitlines()


@pytest.fixture
def jobs(capsys):
    """Run `jobs` with these words; returns its exit code and what it prints."""

    def run(*words, **options):
        code = 0
        try:
            call_command("jobs", *map(str, words), **options)
        except CommandError as error:
            code = error.returncode
            print(error, file=sys.stderr)
        return Said(code, *capsys.readouterr())

    return run


def test_list_by_search_state_and_time(jobs, monkeypatch):
    monkeypatch.setattr(search, "STEP", 1)
    long_ago = DatabaseNow(-3 * 86400)
    old = JobFactory(failed=True, args=[42], created_at=long_ago, finished_at=long_ago)
    new = JobFactory(failed=True, args=[420], created_at=long_ago)
    waiting = JobFactory(scheduled=True, args=[42])
    for option, wanted in {
        "--search=42": [waiting, new, old],
        "--search=args.a:42": [waiting, old],
        "--state=scheduled": [waiting],
        "--since=1d": [waiting, new],
        "--until=1d": [old],
        "--until=2001-01-01T00:00": [],
    }.items():
        found = jobs("list", option, "--json").json
        assert [one["id"] for one in found] == [job.pk for job in wanted], option
    assert jobs("list", "--until=midnight", "--json").json[-1]["id"] == old.pk
    assert "is not a valid time" in jobs("list", "--since=soon").err
    assert jobs("retry", "--since=1d", "--yes", "--json").json["retried"] == [new.pk]


def test_list_splits_no_name_on_a_narrow_terminal(jobs, monkeypatch):
    job = JobFactory(failed=True, task="shop.tasks." + "long" * 10, dedup_id="x" * 40)
    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    said = jobs("list")
    assert max(map(len, said.lines)) <= 80
    for text in (job.task, job.dedup_id, "ValueError: as asked"):
        assert text in said.out


def test_list_says_what_a_pending_job_waits_for(jobs):
    error = {"exception_class": "shop.Declined", "message": "no funds"}
    JobFactory(queue="held")
    Queue.objects.pause("held")
    JobFactory(blocked=1, concurrency_key="tenant:7")
    JobFactory(scheduled=True, attempts=1, errors=[error])
    JobFactory(run_at=DatabaseNow(-9 * 86400), unblocked_at=DatabaseNow(-3 * 86400))
    unblocked, retrying, blocked, paused = jobs("list").lines[1:]
    assert "ready for 3 days" in unblocked
    assert retrying.endswith("retrying; Declined: no funds")
    assert blocked.endswith("blocked by key tenant:7")
    assert paused.endswith("ready, queue paused")


def test_stats_and_group_split_no_name_on_a_narrow_terminal(jobs, monkeypatch):
    names = {"queue": "customer-" + "long" * 9, "task": "shop.tasks." + "long" * 15}
    JobFactory(failed=True, **names)
    GroupWait.objects.create(job=JobFactory(blocked=2, **names), group="import")
    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    stats, group = jobs("stats"), jobs("group", "import", no_color=True)
    assert max(map(len, stats.lines + group.lines)) <= 80
    assert stats.out.count(names["queue"]) == 2 and "blocked 1" in stats.out
    assert names["task"] in stats.out and names["task"] in group.out


def test_workers_fit_a_narrow_terminal(jobs, monkeypatch):
    worker = make_worker(name="shop-worker-7d9c6b5f4-x2x9z:812:k3f9", exclude=["video"])
    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    said = jobs("workers")
    assert max(map(len, said.lines)) <= 80
    assert worker.name in said.out and "video" in said.out


def test_why_says_that_it_stopped_counting(jobs, monkeypatch):
    monkeypatch.setattr("django_leasequeue.jobs.why.MOST_COUNTED", 2)
    JobFactory.create_batch(3, group="import")
    job = GroupWait.objects.create(job=JobFactory(blocked=2), group="import").job
    assert "more than 2 unfinished jobs" in jobs("why", job.pk).out


def listed(said):
    return [int(line.split()[0]) for line in said.lines[1:]]


# --- list


def test_list(jobs):
    """Newest first, with how long each has been as it is."""
    made = [
        JobFactory(queue="mail", dedup_id="k", run_at=DatabaseNow(-7300)),
        JobFactory(scheduled=True),
        JobFactory(leased=True, last_attempted_at=DatabaseNow(-121)),
        JobFactory(failed=True, finished_at=DatabaseNow(-181)),
    ]
    said = jobs("list")
    assert said.code == 0
    assert listed(said) == ids(made)[::-1]
    start = said.lines[0].index("note")
    assert [line[start:] for line in said.lines[1:]] == [
        "ValueError: as asked",
        "another worker (not seen for a minute)",
        "scheduled",
        "ready",
    ]
    head, failed, running, later, mail = (line[:start].rstrip() for line in said.lines)
    assert head.split("  ")[0] == "id"
    assert failed.endswith("3 minutes ago") and " failed " in failed
    assert " running " in running and running.endswith("for 2 minutes")
    assert later.endswith("in 1 hour")
    assert " k " in mail and "0/1" in mail and mail.endswith("due for 2 h 2 min")


def test_only_why_speaks_another_language(jobs):
    """Its sentences are translated; of what other verbs say only parts would be."""
    job = JobFactory(failed=True, finished_at=DatabaseNow(-181))
    with translation.override("de"):
        assert "3 minutes ago" in jobs("list").out
        assert "gescheitert" in jobs("why", job.pk).out
        assert "within 1 hour" in jobs("stats").out


def test_list_by_filters(jobs):
    mail = JobFactory(queue="mail", group="import")
    failed = JobFactory(failed=True, created_at=DatabaseNow(-7300))
    other = JobFactory(task="shop.gone", scheduled=True)
    for words, found in [
        (["--queue=mail"], [mail]),
        (["--group=import"], [mail]),
        (["--status=failed"], [failed]),
        (["--status=failed", "--status=pending"], [other, failed, mail]),
        (["--task=shop.gone"], [other]),
        (["--task=tests.tasks.add", "--status=pending"], [mail]),
        (["--older-than=2h"], [failed]),
        (["--limit=1"], [other]),
    ]:
        said = jobs("list", *words, "--json")
        assert [job["id"] for job in said.json] == ids(found), words


def test_list_that_is_cut(jobs):
    JobFactory.create_batch(3)
    assert jobs("list", "--limit=2").lines[-1] == (
        "Only the newest 2 jobs are listed (--limit)."
    )
    assert "more" not in jobs("list", "--limit=3").out


def test_list_of_nothing(jobs):
    """With what was probably meant."""
    assert jobs("list").out == "No job matches.\n"
    assert jobs("list", "--json").json == []
    said = jobs("list", "--queue=mial", "--task=tests.tasks.ad")
    assert said.code == 0
    assert "uses the queue 'mial'. Check the spelling." in said.err
    assert "tests.tasks.add" in said.err


def test_list_when_the_code_is_broken(jobs, monkeypatch):
    def broken():
        raise ImportError("as the test asked")

    monkeypatch.setattr(registry, "autodiscover", broken)
    job = JobFactory(task="shop.gone")
    assert listed(jobs("list", "--task=shop.gone")) == [job.pk]
    assert jobs("list", "--task=shop.other").out == "No job matches.\n"


def test_list_counts_nothing(jobs):
    """Case 172: one statement on the jobs, and no wide column in it."""
    JobFactory.create_batch(3)
    with statements() as seen:
        jobs("list")
    [sql] = [sql for sql in seen if Job._meta.db_table in sql]
    assert "COUNT" not in sql and "kwargs" not in sql
    assert not {"args", "kwargs", "errors", "result"} & set(job_reports._COLUMNS)


# --- show and why


def test_show(jobs):
    job = JobFactory(failed=True, args=["Zoë"], group="import", max_attempts=3)
    entry = {"exception_class": "A", "message": "m", "traceback": "line 1\nline 2"}
    Job.objects.filter(pk=job.pk).update(errors=[*job.errors, entry])
    step_of(job, name="charge", result={"paid": True})
    said = jobs("show", job.pk)
    assert said.code == 0
    facts = dict(line.split(maxsplit=1) for line in said.lines[:4])
    assert facts["status"] == "failed" and facts["task"] == "tests.tasks.add"
    for text in (
        '"Zoë"',
        "import",
        "A: m",
        "line 1\nline 2",
        "charge",
        '{"paid": true}',
    ):
        assert text in said.out
    assert "dedup_id" not in said.out
    assert said.out.index("A: m") < said.out.index("builtins.ValueError: as asked")
    answer = jobs("show", job.pk, "--json").json
    assert answer["args"] == ["Zoë"] and answer["errors"][-1] == entry
    assert answer["steps"][0]["name"] == "charge"
    assert set(answer) == {*row(job), "after", "followers", "steps", "timeline"}


def test_show_has_all_times_in_one_zone(jobs):
    error = {"exception_class": "A", "message": "m", "at": NOON.isoformat()}
    out = jobs("show", JobFactory(failed=True, errors=[error]).pk).out
    assert "at: 2026-07-01 09:30:07 NDT" in out and "+00:00" not in out


def test_show_leaves_out_what_the_task_hides(jobs):
    """For people and for machines; an error was stored without it."""
    job = JobFactory(task="shop.pay", args=[41111], kwargs={"to": "zoe"}, result="code")
    step_of(job, name="charge", result="coded")

    def pay(card, to):
        pass

    with temporary_task(pay, name="shop.pay", redact=["card", "return"]):
        said = jobs("show", job.pk)
        assert "41111" not in said.out and "code" not in said.out
        answer = jobs("show", job.pk, "--json").json
        assert answer["args"] == ["[hidden]"] and answer["kwargs"] == {"to": "zoe"}
        assert answer["result"] == answer["steps"][0]["result"] == "[hidden]"


def test_show_of_what_other_code_wrote(jobs):
    """Case 174: broken JSON, unknown entries, a task that is gone."""
    for broken in ("{broken", "7", "[7, {}]", '"text"'):
        job = JobFactory(failed=True, task="shop.gone")
        text = Value(broken, output_field=TextField())
        Job.objects.filter(pk=job.pk).update(errors=text, args=text, result=text)
        assert jobs("show", job.pk).code == 0
        assert jobs("show", job.pk, "--json").code == 0


def test_why(jobs):
    job = JobFactory(scheduled=True)
    Queue.objects.pause("default", by="ann")
    said = jobs("why", job.pk)
    assert said.code == 0
    later, paused, unattended = said.lines
    assert later.startswith("It is due later: at ")
    assert "has been paused since" in paused and "No worker is alive" in unattended
    answer = jobs("why", job.pk, "--json").json
    assert answer["job"] == job.pk
    kinds = [cause["kind"] for cause in answer["causes"]]
    assert kinds == ["due_later", "queue_paused", "no_worker"]


@pytest.mark.parametrize("verb", ["show", "why"])
def test_no_such_job(jobs, verb):
    said = jobs(verb, 7)
    assert said.code == 1 and said.out == ""
    assert "There is no job 7 in database" in said.err


# --- Text from jobs


def test_nothing_from_a_job_is_obeyed(jobs):
    """Neither by the terminal nor by the library that draws, whatever the verb."""
    error = {"exception_class": EVIL, "message": EVIL, "traceback": EVIL, EVIL: EVIL}
    job = JobFactory(
        failed=True,
        queue=EVIL,
        task=EVIL,
        group=EVIL,
        dedup_id=EVIL,
        args=[EVIL],
        result=EVIL,
        worker=EVIL,
        errors=[error, EVIL],
    )
    step_of(job, name=EVIL, result=EVIL)
    make_worker(name=EVIL, host=EVIL, queues=[EVIL], exclude=[EVIL], versions=EVIL)
    Queue.objects.pause(EVIL, by=EVIL, reason=EVIL)
    waiting = JobFactory(queue=EVIL, task=EVIL)
    for words in [
        ["list"],
        ["list", f"--queue={EVIL}x"],
        ["show", job.pk],
        ["why", job.pk],
        ["why", waiting.pk],
        ["stats"],
        ["workers"],
        ["retry", job.pk, "--yes"],
        ["list", "--json"],
        ["show", job.pk, "--json"],
    ]:
        said = jobs(*words)
        assert not set(said.out + said.err) & {"\x1b", "\x07"}, words
    assert "[red]" in jobs("list").out


# --- retry and cancel


def test_176_retry_tells_of_each_kind(jobs):
    """Case 176: running, waiting, done, failed and gone together; and pressed twice."""
    failed, waiting = JobFactory(failed=True), JobFactory()
    running, lost = JobFactory(leased=True), JobFactory(failed=True)
    Job.objects.filter(pk=lost.pk).update(released_dedup_id="k")
    JobFactory(dedup_id="k", dedup_hold="finished")
    chosen = [failed, waiting, running, lost]
    before = table()
    said = jobs("retry", *ids(chosen), 999_999, "--yes")
    assert said.code == 1
    assert said.lines == [
        "Requeued: 1 job.",
        f"Not changed, another job now holds their dedup id or that of a predecessor: {lost.pk}.",
        f"Not changed, they are pending or running: {waiting.pk}, {running.pk}.",
        "Not changed, they do not exist or do not match the filters: 999999.",
    ]
    assert said.err == "4 jobs were not changed.\n"
    after = table()
    assert after.pop(failed.pk)["status"] == Status.PENDING
    del before[failed.pk]
    assert after == before
    again = jobs("retry", failed.pk, "--yes", "--json")
    assert again.code == 1
    assert again.json == {
        "retried": [],
        "conflicts": [],
        "unfinished": [failed.pk],
        "locked": [],
        "gone": [],
        "left_cancelled": [],
        "cancelled_again": [],
    }


def test_cancel_tells_of_each_kind(jobs):
    """As with one chosen that has just finished, and one that is not there."""
    waiting, running = JobFactory(), JobFactory(leased=True)
    done = JobFactory(succeeded=True)
    said = jobs("cancel", *ids([waiting, running, done]), "--yes")
    assert said.code == 1
    assert said.lines == [
        "Cancelled: 1 job.",
        "Running, and asked to stop: 1 job.",
        f"Not changed, they had already finished: {done.pk}.",
    ]
    assert row(waiting)["status"] == Status.CANCELLED
    assert row(done)["status"] == Status.SUCCEEDED


def test_run_now_tells_of_each_kind(jobs):
    delayed, due = JobFactory(scheduled=True), JobFactory()
    running = JobFactory(leased=True)
    said = jobs("run-now", *ids([delayed, due, running]), 999_999, 10**30, "--yes")
    assert said.code == 1
    assert said.lines == [
        "Due now: 1 job.",
        f"Not changed, they were already due: {due.pk}.",
        f"Not changed, they are running or finished: {running.pk}.",
        "Not changed, they do not exist or do not match the filters: 999999, "
        f"{10**30}.",
    ]
    assert set(Job.objects.due()) == {delayed, due}


def test_change_tells_of_each_kind(jobs):
    """Filters alone choose what waits; --queue is where they are, --to-queue where they go."""
    held, other = JobFactory(dedup_id="k", dedup_hold="finished"), JobFactory()
    holder = JobFactory(dedup_id="k", dedup_hold="finished", queue="mail")
    running = JobFactory(leased=True)
    words = ["--to-queue=mail", "--priority=-3", "--max-attempts=5", "--yes"]
    said = jobs("change", "--queue=default", *words)
    assert said.code == 1
    assert said.lines == [
        "Changed: 1 job.",
        f"Not changed, another job holds their dedup id in the new queue: {held.pk}.",
    ]
    after = row(other)
    assert (after["queue"], after["priority"], after["max_attempts"]) == ("mail", -3, 5)
    said = jobs("change", other.pk, running.pk, *words)
    assert said.lines == [
        f"Not changed, they already had these values: {other.pk}.",
        f"Not changed, they are running or finished: {running.pk}.",
    ]
    assert row(holder)["priority"] == 0


def test_change_of_time_and_arguments(jobs):
    """A time without a zone is in the project's, as the times that are shown."""
    job = JobFactory()
    at = "2049-07-01T08:00"
    said = jobs(
        "change", job.pk, f"--run-at={at}", '--kwargs={"a": 1, "b": "é"}', "--yes"
    )
    assert (said.code, said.err) == (0, "")
    after = row(job)
    assert local_time(after["run_at"]).startswith("2049-07-01 08:00:00")
    assert (after["args"], after["kwargs"]) == ([], {"a": 1, "b": "é"})
    assert jobs("change", job.pk, "--delay=0", "--yes").code == 0
    assert Job.objects.due().get() == job


@pytest.mark.parametrize(
    ("words", "says"),
    [
        ([], "Specify at least one value to change: priority, queue"),
        (["--priority=101"], "between -100 and 100"),
        (["--args=[1]"], "Arguments don't fit tests.tasks.add"),
        (["--args={}"], "args must be a list"),
        (["--delay=5", "--run-at=2049-07-01"], "not both"),
    ],
)
def test_a_change_that_makes_no_sense(jobs, words, says):
    """Nothing is asked, and nothing done."""
    job = JobFactory()
    before = table()
    said = jobs("change", job.pk, *words)
    assert said.code == 2 and says in said.err
    assert table() == before


@pytest.mark.parametrize(
    ("word", "says"),
    [
        ("--args=[1", "is not valid JSON"),
        ("--run-at=soon", "'soon' is not a valid time"),
    ],
)
def test_a_change_that_can_t_be_read(jobs, word, says):
    assert says in jobs("change", 7, word).err


def test_a_change_to_a_queue_that_may_be_misspelt(jobs):
    said = jobs("change", JobFactory().pk, "--to-queue=mial", "--yes")
    assert said.code == 0
    assert "uses the queue 'mial'. Check the spelling." in said.err


def test_release_tells_of_each_kind(jobs):
    """Filters alone choose what runs."""
    waiting, done = JobFactory(), JobFactory(succeeded=True)
    running = JobFactory.create_batch(2, leased=True)
    stopped = JobFactory(leased=True, cancel_requested_at=DatabaseNow())
    said = jobs("release", "--queue=default", "--yes")
    assert (said.code, said.lines) == (
        0,
        ["Released from their workers and requeued: 2 jobs.", "Cancelled: 1 job."],
    )
    assert row(running[0])["status"] == Status.PENDING
    assert row(stopped)["status"] == Status.CANCELLED
    said = jobs("release", waiting.pk, done.pk, "--yes", "--json")
    assert said.code == 1
    assert said.json["not_running"] == [waiting.pk, done.pk]


def test_delete_tells_of_each_kind(jobs):
    """Filters alone choose what has ended; what waits has to be named."""
    waiting, running = JobFactory(), JobFactory(leased=True)
    ended = [
        JobFactory(**{kind: True}) for kind in ("succeeded", "failed", "cancelled")
    ]
    kept = JobFactory(failed=True, dedup_id="a", dedup_until=DatabaseNow(300))
    said = jobs("delete", "--queue=default", "--yes")
    assert said.code == 1
    assert said.lines == [
        "Deleted: 3 jobs.",
        f"Not changed, their dedup windows are open: {kept.pk}.",
    ]
    assert set(table()) == {waiting.pk, running.pk, kept.pk}
    said = jobs("delete", waiting.pk, running.pk, ended[0].pk, "--yes")
    assert said.code == 1
    assert said.lines == [
        "Deleted: 1 job.",
        f"Not changed, they are running: {running.pk}.",
        f"Not changed, they do not exist or do not match the filters: {ended[0].pk}.",
    ]
    assert row(running)["status"] == Status.RUNNING


MADE_FOR = {
    "retry": {"failed": True},
    "cancel": {},
    "run-now": {"scheduled": True},
    "change --priority=3": {},
    "release": {"leased": True},
    "delete": {"failed": True},
}


@pytest.mark.django_db(transaction=True)
@pytest.mark.skipif(settings.DATABASE == "sqlite", reason="locks no rows")
@pytest.mark.parametrize("verb", MADE_FOR)
def test_178_a_locked_row_stops_nothing(jobs, verb):
    """Case 178: the others are done, and the locked one is told."""
    chosen = JobFactory.create_batch(3, **MADE_FOR[verb])
    with locked([chosen[1]]):
        said = jobs(*verb.split(), *ids(chosen), "--yes")
    assert said.code == 1
    assert said.lines[0].endswith(": 2 jobs.")
    assert said.lines[1].endswith(f"try again: {chosen[1].pk}.")


def test_filters_alone_choose_what_can_be_changed(jobs):
    """No finished job is cancelled, and none that went well runs again by accident."""
    failed, fine = JobFactory(failed=True), JobFactory(succeeded=True)
    waiting = JobFactory()
    assert jobs("retry", "--queue=default", "--yes").lines == ["Requeued: 1 job."]
    assert row(failed)["status"] == Status.PENDING
    assert row(fine)["status"] == Status.SUCCEEDED
    said = jobs("cancel", "--task=tests.tasks.add", "--yes")
    assert (said.code, said.lines) == (0, ["Cancelled: 2 jobs."])
    said = jobs("retry", "--status=succeeded", "--status=cancelled", "--yes")
    assert said.lines == ["Requeued: 3 jobs."]
    assert row(waiting)["status"] == Status.PENDING


def test_filters_narrow_ids(jobs):
    one, other = JobFactory(queue="a"), JobFactory(queue="b")
    said = jobs("cancel", one.pk, other.pk, "--queue=a", "--yes")
    assert said.code == 1 and str(other.pk) in said.lines[-1]
    assert row(other)["status"] == Status.PENDING


def test_more_than_one_call_changes(jobs, monkeypatch):
    monkeypatch.setattr(batching, "ROWS", 2)
    JobFactory.create_batch(7)
    said = jobs("cancel", "--queue=default", "--limit=5", "--yes")
    assert (said.code, said.lines) == (0, ["Cancelled: 5 jobs."])
    assert "only the newest 5" in said.err
    assert Job.objects.pending().count() == 2


def test_nothing_matches(jobs):
    said = jobs("cancel", "--queue=mial", "--yes")
    assert (said.code, said.out) == (0, "No job matches; nothing was changed.\n")
    assert "Check the spelling." in said.err


class Keyboard(io.StringIO):
    def isatty(self):
        return True


@pytest.mark.parametrize(
    ("typed", "status"),
    [
        ("y\n", "cancelled"),
        ("YES\n", "cancelled"),
        ("\n", "pending"),
        ("n\n", "pending"),
        ("", "pending"),
    ],
)
def test_it_asks_with_counts(jobs, monkeypatch, typed, status):
    waiting = JobFactory()
    JobFactory(leased=True)
    monkeypatch.setattr(sys, "stdin", Keyboard(typed))
    said = jobs("cancel", "--queue=default")
    assert said.out.startswith(
        "2 jobs of tests.tasks.add in queue default\nCancel 2 jobs (1 pending, 1 running)? [y/N] "
    )
    assert row(waiting)["status"] == status
    assert said.code == (1 if status == "pending" else 0)


@pytest.mark.parametrize("verb", MADE_FOR)
def test_what_makes_no_sense(jobs, monkeypatch, verb):
    """Exit code 2, and nothing is changed."""
    job = JobFactory(**MADE_FOR[verb])
    before = row(job)
    monkeypatch.setattr(sys, "stdin", io.StringIO())
    for words, why in [
        ([job.pk], "without a terminal: add --yes"),
        ([job.pk, "--json"], "without a terminal: add --yes"),
        (["--yes"], "Specify job ids"),
        (["--queue=q", "--limit=10001"], "At most 10,000 jobs"),
        ([1, 2, "--limit=1"], "More ids were given"),
    ]:
        said = jobs(*verb.split(), *words)
        assert said.code == 2 and why in said.err
    for words in (["x"], ["--limit=0", "--yes"], ["--status=odd"], ["--older-than=x"]):
        with pytest.raises(CommandError):
            call_command("jobs", *verb.split(), *words)
    assert row(job) == before


# --- stats and workers


def test_stats(jobs):
    assert "There are no pending or running jobs." in jobs("stats").out
    JobFactory.create_batch(2, queue="mail", run_at=DatabaseNow(-121))
    JobFactory(queue="mail", blocked=1, concurrency_key="k")
    JobFactory(queue="held")
    Queue.objects.pause("held")
    JobFactory(failed=True, queue="mail")
    make_worker(queues=["mail"])
    make_worker(name="silent", last_seen_at=DatabaseNow(-100))
    said = jobs("stats")
    lines = [line.split() for line in said.lines]
    assert ["held", "paused", "-", "1", "0", "0", "0"] in lines
    assert ["mail", "2", "2", "minutes", "2", "1", "0", "1"] in lines
    assert "Workers: 1 live; 1 not seen for a minute." in said.out
    assert "Failed within 1 hour: 1 job." in said.out
    answer = jobs("stats", "--json", "--window=2h").json
    assert answer["window"] == 7200
    assert [queue["name"] for queue in answer["queues"]] == ["held", "mail"]


def test_stats_count_failures_between_two_times(jobs):
    for hours in (0, 5, 5, 30):
        JobFactory(failed=True, finished_at=DatabaseNow(-3600 * hours - 1))
    JobFactory(failed=True, finished_at=NOON.replace(year=2001))
    for options, count in {
        "--since=1d": 3,
        "--since=2d --until=2h": 3,
        "--until=2h --window=1d": 2,
        "--since=2001-07-01T09:30:07 --until=2001-07-01T09:30:08": 1,
        "--until=2001-07-01T09:30:07": 0,
    }.items():
        failures = jobs("stats", *options.split(), "--json").json["failures"]
        assert sum(one["count"] for one in failures) == count, options
    said = jobs("stats", "--since=2001-07-01", "--until=2001-07-02")
    assert "from 2001-07-01 00:00:00 NDT to 2001-07-02 00:00:00 NDT: 1 job." in said.out
    assert jobs("stats", "--since=1h", "--until=2h").code == 2
    assert jobs("stats", "--until=0001-01-01").code == 2


def test_stats_say_where_they_stop(jobs, monkeypatch):
    """Of queues, of what is in them, and of failures."""
    limit_figures(monkeypatch, MOST_COUNTED=2, MOST_QUEUES=1)
    monkeypatch.setattr(job_reports, "MOST_COUNTED", 2)
    JobFactory.create_batch(3, queue="a")
    JobFactory(queue="b")
    JobFactory.create_batch(3, failed=True, task="import")
    out = jobs("stats").out
    lines = [line.split() for line in out.splitlines()]
    assert lines[1][:2] == ["a", "2+"] and "1 of 2 queues" in out
    assert "Failed within 1 hour: 2 jobs or more." in out
    assert lines[-1] == ["default", "import", "2+"]
    assert jobs("stats", "--json").json["queues"][0]["more"] == ["ready", "waiting"]
    for option, names in (("--limit=2", ["a", "b"]), ("--queue=b", ["b"])):
        queues = jobs("stats", "--json", option).json["queues"]
        assert [queue["name"] for queue in queues] == names


def test_workers(jobs):
    assert jobs("workers").out == "There are no workers.\n"
    make_worker(name="w1", exclude=["video"])
    make_worker(name="w2", last_seen_at=DatabaseNow(-100))
    JobFactory.create_batch(2, leased=True, worker="w1")
    said = jobs("workers")
    first, second = said.lines[1:]
    assert first.split()[:2] == ["w1", "live"] and "mail, *" in first and " 2 " in first
    assert second.split()[:2] == ["w2", "silent"]
    one, other = jobs("workers", "--json").json
    assert (one["name"], one["running"], one["live"]) == ("w1", 2, True)
    assert not other["live"]


def test_schedules(jobs):
    none = jobs("schedules").out
    assert none.startswith("There are no schedules. ") and "syncschedules" in none
    fine = a_schedule(every(minutes=10), args=[1, 2], name="a", ago=15 * STEP)
    tick(fine)
    broken = a_schedule(cron("5 4 * * *", tz="Europe/Paris"), name=f"b{EVIL}")
    Schedule.objects.filter(pk=broken.pk).update(problem=f"No such task.{EVIL}")
    said = jobs("schedules")
    assert "\x1b" not in said.out
    first, second, trouble = said.lines[1:]
    assert first.startswith("a ") and " active " in first and "every 600 s" in first
    fine.refresh_from_db()
    assert local_time(fine.last_tick) in first and first.endswith(" 1")
    assert " broken " in second and "5 4 * * * Europe/Paris" in second
    assert "No such task." in trouble
    one, other = jobs("schedules", "--json").json
    assert one["fired"] == 1 and one["last_tick"] == fine.last_tick.isoformat()
    assert other["problem"] == f"No such task.{EVIL}"
    with statements() as seen:
        jobs("schedules")
    assert len(seen) == 1


def test_schedules_fit_a_narrow_terminal(jobs, monkeypatch):
    name = "shop.tasks.reports.send_the_weekly_report"
    tick(
        a_schedule(
            cron("5 4 * * *", tz="Europe/Paris", args=[1, 2]), name=name, ago=50 * STEP
        )
    )
    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    said, stored = jobs("schedules"), Schedule.objects.get()
    assert max(map(len, said.lines)) <= 80
    times = map(local_time, (stored.last_tick, stored.next_tick))
    for whole in (name, stored.task, "5 4 * * * Europe/Paris", "1 job", *times):
        assert whole in said.out


def test_schedules_says_what_it_leaves_out(jobs):
    for name in ("a1", "a2", "b"):
        a_schedule(name=name)
    assert "the first 1 of 2" in jobs("schedules", "--search=a", "--limit=1").out
    assert [one["name"] for one in jobs("schedules", "list", "b", "--json").json] == [
        "b"
    ]


def test_a_schedule_from_put_to_remove(jobs):
    given = ["--task=tests.tasks.add", "--every=15m", "--args=[1,2]"]
    said = jobs("schedules", "put", "s", *given, '--options={"dedup": {"id": "d"}}')
    stored = Schedule.objects.get()
    assert stored.expression == "900" and local_time(stored.next_tick) in said.out
    assert "was paused" in jobs("schedules", "pause", "s", "--by=ann").out
    assert "already paused" in jobs("schedules", "pause", "s").out
    assert Schedule.objects.get().paused_by == "ann"
    assert jobs("schedules", "resume", "s", "--json").json["changed"]
    pk = jobs("schedules", "run", "s", "--args=[3,4]", "--json").json["job"]
    assert Job.objects.get(pk=pk).args == [3, 4]
    again = jobs("schedules", "run", "s")
    assert again.code == 1 and "dedup id 'd'" in again.err
    assert jobs("schedules", "remove", "s").code == 0 and not Schedule.objects.exists()


@pytest.mark.parametrize(
    "words, code, text",
    [
        ("pause", 2, "pause NAME"),
        ("pause t", 1, "no schedule 't'"),
        ("remove s", 1, "is declared in code"),
        ("remove s --search=x", 2, "does not accept --search"),
        ("run s --args=[1]", 1, "don't fit"),
        ("put t --every=1h", 2, "needs --task"),
        ("put t --task=gone --every=1h", 2, "No task is registered"),
        ("put t --task=tests.tasks.add --cron=x", 2, "not a valid cron line"),
        ("put t --task=tests.tasks.add --every=1h --options=[]", 2, "JSON object"),
    ],
)
def test_what_schedules_refuses(jobs, words, code, text):
    declared = a_schedule(origin="code", seen_at=DatabaseNow())
    said = jobs("schedules", *words.split())
    assert said.code == code and text in said.err
    assert Schedule.objects.get() == declared


# --- All of them


@pytest.mark.parametrize("verb", ["list", "stats", "schedules"])
@pytest.mark.parametrize("limit", [0, -1, 10**23, "x"])
def test_a_limit_out_of_range_is_a_usage_error(verb, limit):
    with pytest.raises(CommandError, match="at least 1 and at most 1,000,000,000"):
        call_command("jobs", verb, f"--limit={limit}")


def test_one_database(jobs):
    job = JobFactory(using="other", failed=True)
    assert listed(jobs("list", "--database=other")) == [job.pk]
    assert jobs("list").out == "No job matches.\n"
    assert jobs("show", job.pk, "--database=other").code == 0
    assert jobs("why", job.pk, "--database=other").code == 0
    assert jobs("retry", job.pk, "--database=other", "--yes").code == 0
    assert jobs("cancel", job.pk, "--database=other", "--yes").code == 0
    assert jobs("stats", "--database=other").code == 0
    assert jobs("workers", "--database=other").code == 0
    assert row(job, "other")["status"] == Status.CANCELLED


def test_a_database_that_refuses(jobs):
    """One line instead of a traceback; `--traceback` shows that."""
    with failing(OperationalError("gone"), times=9):
        said = jobs("list")
    assert said.code == 1
    assert said.err == "Error from the database 'default': gone\n"


def test_colours(jobs, monkeypatch):
    JobFactory()
    assert "\x1b[33mpending" in jobs("list", force_color=True).out
    assert "\x1b" not in jobs("list", no_color=True).out
    monkeypatch.setenv("NO_COLOR", "1")
    assert "\x1b" not in jobs("list", force_color=True).out


def test_each_verb_explains_itself(jobs, capsys):
    for verb in VERBS:
        with pytest.raises(SystemExit) as ended:
            call_command("jobs", verb, "--help")
        assert ended.value.code == 0
        text = capsys.readouterr().out
        assert "--json" in text and "--database" in text
    with pytest.raises(CommandError, match=r"jobs list\|show\||invalid choice"):
        call_command("jobs")
