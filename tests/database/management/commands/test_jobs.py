"""Tests for the output, effects and exit codes of the `manage.py jobs` subcommands."""

import io
import json
import sys

import pytest
from django.conf import settings
from django.core.management import BaseCommand, CommandError, call_command
from django.db import OperationalError
from django.db.models import TextField, Value
from django.utils import translation

from django_leasequeue import cron, every
from django_leasequeue.db import DatabaseNow
from django_leasequeue.jobs import search
from django_leasequeue.jobs.rows import batching
from django_leasequeue.management.commands.jobs import SUBCOMMANDS, Command
from django_leasequeue.management.reports import job_reports, stats_report
from django_leasequeue.models import GroupWait, Job, Queue, Schedule
from django_leasequeue.states import Status
from django_leasequeue.tasks import registry
from django_leasequeue.utils.time_formats import format_local_time
from tests.admin.pages import NOON, create_step, patch_monitoring_limits
from tests.support.factories import JobFactory, make_worker
from tests.support.helpers import failing_statements
from tests.support.job_rows import (
    capture_statements,
    ids,
    locked,
    row,
    table,
    temporary_task,
)
from tests.support.scheduling import (
    INTERVAL,
    create_declared_schedule,
    create_schedule,
    fire_schedule,
)

pytestmark = pytest.mark.django_db(databases=["default", "other"])

ESCAPE_SEQUENCES = "\x1b[2J\x1b]0;owned\x07[red]"


class CommandOutput:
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
    """Return a function that runs `manage.py jobs` and returns its exit code and output."""

    def run(*arguments, **options):
        code = 0
        try:
            call_command("jobs", *map(str, arguments), **options)
        except CommandError as error:
            code = error.returncode
            print(error, file=sys.stderr)
        return CommandOutput(code, *capsys.readouterr())

    return run


def test_list_by_search_state_and_time(jobs, monkeypatch):
    monkeypatch.setattr(search, "SEARCH_BATCH_SIZE", 1)
    long_ago = DatabaseNow(-3 * 86400)
    old = JobFactory(failed=True, args=[42], created_at=long_ago, finished_at=long_ago)
    new = JobFactory(failed=True, args=[420], created_at=long_ago)
    waiting = JobFactory(scheduled=True, args=[42])
    for option, expected in {
        "--search=42": [waiting, new, old],
        "--search=args.a:42": [waiting, old],
        "--search=a=42": [waiting, old],
        "--state=scheduled": [waiting],
        "--since=1d": [waiting, new],
        "--until=1d": [old],
        "--until=2001-01-01T00:00": [],
    }.items():
        matches = jobs("list", option, "--json").json
        assert [one["id"] for one in matches] == [job.pk for job in expected], option
    assert jobs("list", "--until=midnight", "--json").json[-1]["id"] == old.pk
    assert "is not a valid time" in jobs("list", "--since=soon").err
    assert jobs("retry", "--since=1d", "--yes", "--json").json["retried"] == [new.pk]


def test_search_for_name_and_value_lists_the_newest_matches_of_any_kind(jobs):
    error = {"exception_class": "shop.Declined", "message": "for a=42"}
    matches = []
    for _ in range(2):
        matches += [
            JobFactory(args=[42]).pk,
            JobFactory(group="a=420").pk,
            JobFactory(failed=True, claims=1, errors=[error]).pk,
        ]
        JobFactory(args=[420, 42])
    for limit in range(1, 8):
        found = jobs("list", "--search", "a=42", "--limit", limit, "--json").json
        assert [job["id"] for job in found] == matches[::-1][:limit]


def parse_options(*arguments):
    options = vars(Command().create_parser("", "jobs").parse_args(arguments))
    return options | {"parser": None}


@pytest.mark.parametrize(
    "option",
    [
        "--settings shop.settings",
        "--pythonpath=/srv",
        "--traceback",
        "--verbosity 2",
        "-v0",
        "--no-color",
        "--force-color",
    ],
)
def test_djangos_options_go_before_or_after_the_subcommand(option):
    words = option.split()
    before = parse_options(*words, "retry", "1", "2")
    assert before != parse_options("retry", "1", "2")
    assert parse_options("retry", *words, "1", "2") == before
    assert parse_options("retry", "1", "2", *words) == before


def test_every_option_of_django_is_known_after_the_subcommand():
    base = BaseCommand()
    base.requires_system_checks = []
    defaults = vars(base.create_parser("", "").parse_args([]))
    for name, default in defaults.items():
        flag = f"--{name.replace('_', '-')}"
        assert parse_options("list", flag if default is False else f"{flag}=2")[name]


def test_djangos_options_leave_those_of_the_subcommand_alone():
    options = parse_options("-v2", "list", "--t", "add", "--se=-v0", "--traceback")
    assert [options[name] for name in ("verbosity", "task", "search")] == [
        2,
        "add",
        "-v0",
    ]
    assert parse_options("group", "--", "-v0")["verbosity"] == 1
    with pytest.raises(CommandError, match="invalid choice"):
        parse_options("list", "-v4")


def test_verbosity_after_the_subcommand_and_as_a_keyword(jobs):
    assert jobs("cancel", JobFactory().pk, "--yes").out
    assert not jobs("cancel", JobFactory().pk, "--yes", "-v0").out
    assert not jobs("cancel", JobFactory().pk, "--yes", verbosity=0).out


def test_list_does_not_wrap_names_on_narrow_terminal(jobs, monkeypatch):
    job = JobFactory(failed=True, task="shop.tasks." + "long" * 10, dedup_id="x" * 40)
    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    output = jobs("list")
    assert max(map(len, output.lines)) <= 80
    for text in (job.task, job.dedup_id, "ValueError: as asked"):
        assert text in output.out


def test_list_shows_what_pending_job_waits_for(jobs):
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
    assert paused.endswith("  queue paused")


def test_stats_and_group_do_not_wrap_names_on_narrow_terminal(jobs, monkeypatch):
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
    output = jobs("workers")
    assert max(map(len, output.lines)) <= 80
    assert worker.name in output.out and "video" in output.out


def test_why_reports_capped_count(jobs, monkeypatch):
    monkeypatch.setattr("django_leasequeue.jobs.why.why.MAX_COUNTED_GROUP_JOBS", 2)
    JobFactory.create_batch(3, group="import")
    job = GroupWait.objects.create(job=JobFactory(blocked=2), group="import").job
    assert "more than 2 unfinished jobs" in jobs("why", job.pk).out


def listed_ids(output):
    return [int(line.split()[0]) for line in output.lines[1:]]


# --- list


def test_list(jobs):
    """Jobs are listed newest first, with the time spent in their current state."""
    created = [
        JobFactory(queue="mail", dedup_id="k", run_at=DatabaseNow(-7300)),
        JobFactory(scheduled=True),
        JobFactory(leased=True, last_attempted_at=DatabaseNow(-121)),
        JobFactory(failed=True, finished_at=DatabaseNow(-181)),
    ]
    output = jobs("list")
    assert output.code == 0
    assert listed_ids(output) == ids(created)[::-1]
    start = output.lines[0].index("note")
    assert [line[start:] for line in output.lines[1:]] == [
        "ValueError: as asked",
        "another worker (not seen for a minute)",
        "scheduled",
        "ready",
    ]
    head, failed, running, later, mail = (
        line[:start].rstrip() for line in output.lines
    )
    assert head.split("  ")[0] == "id"
    assert failed.endswith("3 minutes ago") and " failed " in failed
    assert " running " in running and running.endswith("for 2 minutes")
    assert later.endswith("in 1 hour")
    assert " k " in mail and "0/1" in mail and mail.endswith("due for 2 h 2 min")


def test_only_why_is_translated(jobs):
    """Other subcommands stay in English, since only parts of their output are translatable."""
    job = JobFactory(failed=True, finished_at=DatabaseNow(-181))
    with translation.override("de"):
        assert "3 minutes ago" in jobs("list").out
        assert "gescheitert" in jobs("why", job.pk).out
        assert "within 1 hour" in jobs("stats").out


def test_list_by_filters(jobs):
    mail = JobFactory(queue="mail", group="import")
    failed = JobFactory(failed=True, created_at=DatabaseNow(-7300))
    other = JobFactory(task="shop.gone", scheduled=True)
    for arguments, matches in [
        (["--queue=mail"], [mail]),
        (["--group=import"], [mail]),
        (["--status=failed"], [failed]),
        (["--status=failed", "--status=pending"], [other, failed, mail]),
        (["--task=shop.gone"], [other]),
        (["--task=tests.tasks.add", "--status=pending"], [mail]),
        (["--older-than=2h"], [failed]),
        (["--limit=1"], [other]),
    ]:
        output = jobs("list", *arguments, "--json")
        assert [job["id"] for job in output.json] == ids(matches), arguments


def test_list_reports_truncation(jobs):
    JobFactory.create_batch(3)
    assert jobs("list", "--limit=2").lines[-1] == (
        "Only the newest 2 jobs are listed (--limit)."
    )
    assert "Only the newest job is listed" in jobs("list", "--limit=1").out
    assert "more" not in jobs("list", "--limit=3").out


def test_list_without_matches(jobs):
    """An empty result comes with hints about possible misspellings."""
    assert jobs("list").out == "No job matches.\n"
    assert jobs("list", "--json").json == []
    output = jobs("list", "--queue=mial", "--task=tests.tasks.ad")
    assert output.code == 0
    assert "uses the queue 'mial'. Check the spelling." in output.err
    assert "tests.tasks.add" in output.err


def test_list_works_if_task_import_fails(jobs, monkeypatch):
    def broken():
        raise ImportError("as the test asked")

    monkeypatch.setattr(registry, "autodiscover", broken)
    job = JobFactory(task="shop.gone")
    assert listed_ids(jobs("list", "--task=shop.gone")) == [job.pk]
    assert jobs("list", "--task=shop.other").out == "No job matches.\n"


def test_list_runs_no_count_query(jobs):
    """The list takes one query on the job table and selects no large columns."""
    JobFactory.create_batch(3)
    with capture_statements() as seen:
        jobs("list")
    [sql] = [sql for sql in seen if Job._meta.db_table in sql]
    assert "COUNT" not in sql and "kwargs" not in sql
    assert not {"args", "kwargs", "errors", "result"} & set(job_reports._LIST_COLUMNS)


# --- show and why


def test_show(jobs):
    job = JobFactory(failed=True, args=["Zoë"], group="import", max_attempts=3)
    entry = {"exception_class": "A", "message": "m", "traceback": "line 1\nline 2"}
    Job.objects.filter(pk=job.pk).update(errors=[*job.errors, entry])
    create_step(job, name="charge", result={"paid": True})
    output = jobs("show", job.pk)
    assert output.code == 0
    facts = dict(line.split(maxsplit=1) for line in output.lines[:4])
    assert facts["status"] == "failed" and facts["task"] == "tests.tasks.add"
    for text in (
        '"Zoë"',
        "import",
        "A: m",
        "line 1\nline 2",
        "charge",
        '{"paid": true}',
    ):
        assert text in output.out
    assert "dedup_id" not in output.out
    assert output.out.index("A: m") < output.out.index("builtins.ValueError: as asked")
    data = jobs("show", job.pk, "--json").json
    assert data["args"] == ["Zoë"] and data["errors"][-1] == entry
    assert data["steps"][0]["name"] == "charge"
    assert set(data) == {
        *row(job).keys() - {"turn_at", "run_at_before_turn"},
        "after",
        "followers",
        "steps",
        "failed_steps",
        "loops",
        "sleeps",
        "signals",
        "timeline",
    }


def test_show_has_all_times_in_one_zone(jobs):
    error = {"exception_class": "A", "message": "m", "at": NOON.isoformat()}
    out = jobs("show", JobFactory(failed=True, errors=[error]).pk).out
    assert "at: 2026-07-01 09:30:07 NDT" in out and "+00:00" not in out


def test_show_hides_redacted_values(jobs):
    """Redacted values are hidden in both the text and the JSON output."""
    job = JobFactory(task="shop.pay", args=[41111], kwargs={"to": "zoe"}, result="code")
    create_step(job, name="charge", result="coded")

    def pay(card, to):
        pass

    with temporary_task(pay, name="shop.pay", redact=["card", "return"]):
        output = jobs("show", job.pk)
        assert "41111" not in output.out and "code" not in output.out
        data = jobs("show", job.pk, "--json").json
        assert data["args"] == ["[hidden]"] and data["kwargs"] == {"to": "zoe"}
        assert data["result"] == data["steps"][0]["result"] == "[hidden]"


def test_show_tolerates_corrupt_row(jobs):
    """Invalid JSON, unexpected entries and an unknown task don't break the output."""
    for broken in ("{broken", "7", "[7, {}]", '"text"'):
        job = JobFactory(failed=True, task="shop.gone")
        text = Value(broken, output_field=TextField())
        Job.objects.filter(pk=job.pk).update(errors=text, args=text, result=text)
        assert jobs("show", job.pk).code == 0
        assert jobs("show", job.pk, "--json").code == 0


def test_why(jobs):
    job = JobFactory(scheduled=True)
    Queue.objects.pause("default", by="ann")
    output = jobs("why", job.pk)
    assert output.code == 0
    later, paused, unattended = output.lines
    assert later.startswith("It is due later: at ")
    assert "has been paused since" in paused and "No worker is alive" in unattended
    data = jobs("why", job.pk, "--json").json
    assert data["job"] == job.pk
    kinds = [cause["kind"] for cause in data["causes"]]
    assert kinds == ["due_later", "queue_paused", "no_worker"]


@pytest.mark.parametrize("verb", ["show", "why"])
def test_no_such_job(jobs, verb):
    output = jobs(verb, 7)
    assert output.code == 1 and output.out == ""
    assert "There is no job 7 in database" in output.err


# --- Untrusted text from jobs


def test_control_sequences_and_markup_are_escaped(jobs):
    """No subcommand lets the terminal interpret a job's text."""
    error = {
        "exception_class": ESCAPE_SEQUENCES,
        "message": ESCAPE_SEQUENCES,
        "traceback": ESCAPE_SEQUENCES,
        ESCAPE_SEQUENCES: ESCAPE_SEQUENCES,
    }
    job = JobFactory(
        failed=True,
        queue=ESCAPE_SEQUENCES,
        task=ESCAPE_SEQUENCES,
        group=ESCAPE_SEQUENCES,
        dedup_id=ESCAPE_SEQUENCES,
        args=[ESCAPE_SEQUENCES],
        result=ESCAPE_SEQUENCES,
        worker=ESCAPE_SEQUENCES,
        errors=[error, ESCAPE_SEQUENCES],
    )
    create_step(job, name=ESCAPE_SEQUENCES, result=ESCAPE_SEQUENCES)
    make_worker(
        name=ESCAPE_SEQUENCES,
        host=ESCAPE_SEQUENCES,
        queues=[ESCAPE_SEQUENCES],
        exclude=[ESCAPE_SEQUENCES],
        versions=ESCAPE_SEQUENCES,
    )
    Queue.objects.pause(ESCAPE_SEQUENCES, by=ESCAPE_SEQUENCES, reason=ESCAPE_SEQUENCES)
    waiting = JobFactory(queue=ESCAPE_SEQUENCES, task=ESCAPE_SEQUENCES)
    for arguments in [
        ["list"],
        ["list", f"--queue={ESCAPE_SEQUENCES}x"],
        ["show", job.pk],
        ["why", job.pk],
        ["why", waiting.pk],
        ["stats"],
        ["workers"],
        ["retry", job.pk, "--yes"],
        ["list", "--json"],
        ["show", job.pk, "--json"],
    ]:
        output = jobs(*arguments)
        assert not set(output.out + output.err) & {"\x1b", "\x07"}, arguments
    assert "[red]" in jobs("list").out


# --- retry and cancel


def test_retry_reports_each_outcome(jobs):
    """Retry a mix of failed, pending, running, conflicting and missing jobs, then repeat."""
    failed, waiting = JobFactory(failed=True), JobFactory()
    running, lost = JobFactory(leased=True), JobFactory(failed=True)
    Job.objects.filter(pk=lost.pk).update(released_dedup_id="k")
    JobFactory(dedup_id="k", dedup_hold="finished")
    chosen = [failed, waiting, running, lost]
    before = table()
    output = jobs("retry", *ids(chosen), 999_999, "--yes")
    assert output.code == 1
    assert output.lines == [
        "Retried: 1 job.",
        f"Not changed, another job now holds their dedup id or that of a predecessor: {lost.pk}.",
        f"Not changed, they are pending or running: {waiting.pk}, {running.pk}.",
        "Not changed, they do not exist or do not match the filters: 999999.",
    ]
    assert output.err == "4 jobs were not changed.\n"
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
        "omitted": [],
        "locked": [],
        "gone": [],
        "succeeded": [],
        "left_cancelled": [],
        "cancelled_again": [],
    }


def test_cancel_reports_each_outcome(jobs):
    """The selection includes a job that has already finished."""
    waiting, running = JobFactory(), JobFactory(leased=True)
    done = JobFactory(succeeded=True)
    output = jobs("cancel", *ids([waiting, running, done]), "--yes")
    assert output.code == 1
    assert output.lines == [
        "Cancelled: 1 job.",
        "Running, and asked to stop: 1 job.",
        f"Not changed, they had already finished: {done.pk}.",
    ]
    assert row(waiting)["status"] == Status.CANCELLED
    assert row(done)["status"] == Status.SUCCEEDED


def test_run_now_reports_each_outcome(jobs):
    delayed, due = JobFactory(scheduled=True), JobFactory()
    running = JobFactory(leased=True)
    output = jobs("run-now", *ids([delayed, due, running]), 999_999, 10**30, "--yes")
    assert output.code == 1
    assert output.lines == [
        "Due now: 1 job.",
        f"Not changed, they were already due: {due.pk}.",
        f"Not changed, they are running or finished: {running.pk}.",
        "Not changed, they do not exist or do not match the filters: 999999, "
        f"{10**30}.",
    ]
    assert set(Job.objects.due()) == {delayed, due}


def test_change_reports_each_outcome(jobs):
    """Filters select only pending jobs. --queue filters, and --to-queue sets the new queue."""
    held, other = JobFactory(dedup_id="k", dedup_hold="finished"), JobFactory()
    holder = JobFactory(dedup_id="k", dedup_hold="finished", queue="mail")
    running = JobFactory(leased=True)
    arguments = ["--to-queue=mail", "--priority=-3", "--max-attempts=5", "--yes"]
    output = jobs("change", "--queue=default", *arguments)
    assert output.code == 1
    assert output.lines == [
        "Changed: 1 job.",
        f"Not changed, another job holds their dedup id in the new queue: {held.pk}.",
    ]
    after = row(other)
    assert (after["queue"], after["priority"], after["max_attempts"]) == ("mail", -3, 5)
    output = jobs("change", other.pk, running.pk, *arguments)
    assert output.lines == [
        f"Not changed, they already had these values: {other.pk}.",
        f"Not changed, they are running or finished: {running.pk}.",
    ]
    assert row(holder)["priority"] == 0


def test_change_of_time_and_arguments(jobs):
    """A time without a zone is in the project's time zone, like the times displayed."""
    job = JobFactory()
    at = "2049-07-01T08:00"
    output = jobs(
        "change", job.pk, f"--run-at={at}", '--kwargs={"a": 1, "b": "é"}', "--yes"
    )
    assert (output.code, output.err) == (0, "")
    after = row(job)
    assert format_local_time(after["run_at"]).startswith("2049-07-01 08:00:00")
    assert (after["args"], after["kwargs"]) == ([1, "é"], {})
    assert jobs("change", job.pk, "--delay=0", "--yes").code == 0
    assert Job.objects.due().get() == job


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ([], "Specify at least one value to change: priority, queue"),
        (["--priority=101"], "between -100 and 100"),
        (["--args=[1,2,3]"], "Arguments don't fit tests.tasks.add"),
        (["--args={}"], "args must be a list"),
        (["--delay=5", "--run-at=2049-07-01"], "not both"),
    ],
)
def test_invalid_change_is_usage_error(jobs, arguments, message):
    """The command neither asks for confirmation nor changes anything."""
    job = JobFactory()
    before = table()
    output = jobs("change", job.pk, *arguments)
    assert output.code == 2 and message in output.err
    assert table() == before


@pytest.mark.parametrize(
    ("word", "message"),
    [
        ("--args=[1", "is not valid JSON"),
        ("--run-at=soon", "'soon' is not a valid time"),
    ],
)
def test_unparsable_change_option(jobs, word, message):
    assert message in jobs("change", 7, word).err


def test_change_says_why_it_has_nothing_to_do(jobs):
    job = JobFactory(failed=True)
    assert "pass --to-queue" in jobs("change", job.pk, "--queue=mail", "--yes").err
    output = jobs("change", "--error=ValueError", "--priority=1", "--yes")
    assert "retry them first" in output.err


def test_misspelt_filter_is_reported_with_json_too(jobs):
    output = jobs("cancel", "--task=tests.tasks.ad", "--json", "--yes")
    assert output.json["cancelled"] == []
    assert "tests.tasks.add" in output.err


def test_limit_may_be_grouped_as_commands_print_it(jobs):
    job = JobFactory()
    assert [row["id"] for row in jobs("list", "--limit=1,000", "--json").json] == [
        job.pk
    ]


def test_change_warns_about_misspelled_queue(jobs):
    output = jobs("change", JobFactory().pk, "--to-queue=mial", "--yes")
    assert output.code == 0
    assert "uses the queue 'mial'. Check the spelling." in output.err


def test_release_reports_each_outcome(jobs):
    """Without ids, filters select only running jobs."""
    waiting, done = JobFactory(), JobFactory(succeeded=True)
    running = JobFactory.create_batch(2, leased=True)
    stopped = JobFactory(leased=True, cancel_requested_at=DatabaseNow())
    output = jobs("release", "--queue=default", "--yes")
    assert (output.code, output.lines) == (
        0,
        ["Released: 2 jobs.", "Cancelled: 1 job."],
    )
    assert row(running[0])["status"] == Status.PENDING
    assert row(stopped)["status"] == Status.CANCELLED
    output = jobs("release", waiting.pk, done.pk, "--yes", "--json")
    assert output.code == 1
    assert output.json["not_running"] == [waiting.pk, done.pk]


def test_delete_reports_each_outcome(jobs):
    """Without ids, filters select only finished jobs. Pending jobs must be given by id."""
    waiting, running = JobFactory(), JobFactory(leased=True)
    ended = [
        JobFactory(**{kind: True}) for kind in ("succeeded", "failed", "cancelled")
    ]
    kept = JobFactory(failed=True, dedup_id="a", dedup_until=DatabaseNow(300))
    output = jobs("delete", "--queue=default", "--yes")
    assert output.code == 1
    assert output.lines == [
        "Deleted: 3 jobs.",
        f"Not changed, their dedup windows are open: {kept.pk}.",
    ]
    assert set(table()) == {waiting.pk, running.pk, kept.pk}
    output = jobs("delete", waiting.pk, running.pk, ended[0].pk, "--yes")
    assert output.code == 1
    assert output.lines == [
        "Deleted: 1 job.",
        f"Not changed, they are running: {running.pk}.",
        f"Not changed, they do not exist or do not match the filters: {ended[0].pk}.",
    ]
    assert row(running)["status"] == Status.RUNNING


JOB_TRAITS_BY_ACTION = {
    "retry": {"failed": True},
    "cancel": {},
    "run-now": {"scheduled": True},
    "change --priority=3": {},
    "release": {"leased": True},
    "delete": {"failed": True},
}


@pytest.mark.server
@pytest.mark.django_db(transaction=True)
@pytest.mark.skipif(settings.DATABASE == "sqlite", reason="SQLite has no row locks")
@pytest.mark.parametrize("verb", JOB_TRAITS_BY_ACTION)
def test_locked_row_does_not_stop_action(jobs, verb):
    """The other jobs are changed, and the locked job is reported."""
    chosen = JobFactory.create_batch(3, **JOB_TRAITS_BY_ACTION[verb])
    with locked([chosen[1]]):
        output = jobs(*verb.split(), *ids(chosen), "--yes")
    assert output.code == 1
    assert output.lines[0].endswith(": 2 jobs.")
    assert output.lines[1].endswith(f"try again: {chosen[1].pk}.")


def test_filters_select_only_applicable_jobs(jobs):
    """No finished job is cancelled, and no successful job is retried by accident."""
    failed, fine = JobFactory(failed=True), JobFactory(succeeded=True)
    waiting = JobFactory()
    assert jobs("retry", "--queue=default", "--yes").lines == ["Retried: 1 job."]
    assert row(failed)["status"] == Status.PENDING
    assert row(fine)["status"] == Status.SUCCEEDED
    output = jobs("cancel", "--task=tests.tasks.add", "--yes")
    assert (output.code, output.lines) == (0, ["Cancelled: 2 jobs."])
    statuses = "--status=succeeded", "--status=cancelled"
    output = jobs("retry", *statuses, "--no-keep-steps", "--yes")
    assert output.lines == ["Retried: 3 jobs."]
    assert row(waiting)["status"] == Status.PENDING


def test_filters_narrow_ids(jobs):
    one, other = JobFactory(queue="a"), JobFactory(queue="b")
    output = jobs("cancel", one.pk, other.pk, "--queue=a", "--yes")
    assert output.code == 1 and str(other.pk) in output.lines[-1]
    assert row(other)["status"] == Status.PENDING


def test_limit_caps_changed_jobs(jobs, monkeypatch):
    monkeypatch.setattr(batching, "BATCH_SIZE", 2)
    JobFactory.create_batch(7)
    output = jobs("cancel", "--queue=default", "--limit=5", "--yes")
    assert (output.code, output.lines) == (0, ["Cancelled: 5 jobs."])
    assert Job.objects.pending().count() == 2


def test_nothing_matches(jobs):
    output = jobs("cancel", "--queue=mial", "--yes")
    assert (output.code, output.out) == (0, "No job matches; nothing was changed.\n")
    assert "Check the spelling." in output.err


class FakeTerminalInput(io.StringIO):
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
def test_confirmation_prompt_shows_counts(jobs, monkeypatch, typed, status):
    waiting = JobFactory()
    JobFactory(leased=True)
    monkeypatch.setattr(sys, "stdin", FakeTerminalInput(typed))
    output = jobs("cancel", "--queue=default")
    assert output.out.startswith(
        "2 jobs of tests.tasks.add in queue default\nCancel 2 jobs (1 pending, 1 running)? [y/N] "
    )
    assert row(waiting)["status"] == status
    assert output.code == (1 if status == "pending" else 0)


@pytest.mark.parametrize("terminate", [True, False])
def test_cancel_with_terminate(
    jobs, monkeypatch, django_capture_on_commit_callbacks, terminate
):
    job = JobFactory(leased=True)
    monkeypatch.setattr(sys, "stdin", FakeTerminalInput("y"))
    with django_capture_on_commit_callbacks(execute=True):
        output = jobs("cancel", job.pk, *["--terminate"] * terminate)
    assert output.code == 0
    prompt = output.out.partition("[y/N]")[0]
    assert ("Celery tasks without acks_late" in prompt) is terminate
    assert ("Its termination was requested." in jobs("why", job.pk).out) is terminate
    assert ("Termination requested" in jobs("show", job.pk).out) is terminate


@pytest.mark.parametrize("verb", JOB_TRAITS_BY_ACTION)
def test_action_usage_errors(jobs, monkeypatch, verb):
    """The command exits with code 2 and changes nothing."""
    job = JobFactory(**JOB_TRAITS_BY_ACTION[verb])
    before = row(job)
    monkeypatch.setattr(sys, "stdin", io.StringIO())
    for arguments, why in [
        ([job.pk], "without a terminal: add --yes"),
        ([job.pk, "--json"], "without a terminal: add --yes"),
        (["--yes"], "Specify job ids"),
        ([1, 2, "--limit=1"], "More ids were given"),
    ]:
        output = jobs(*verb.split(), *arguments)
        assert output.code == 2 and why in output.err
    for arguments in (
        ["x"],
        ["--limit=0", "--yes"],
        ["--status=odd"],
        ["--older-than=x"],
    ):
        with pytest.raises(CommandError):
            call_command("jobs", *verb.split(), *arguments)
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
    output = jobs("stats")
    lines = [line.split() for line in output.lines]
    assert ["held", "paused", "-", "1", "0", "0", "0"] in lines
    assert ["mail", "2", "2", "minutes", "2", "1", "0", "1"] in lines
    assert "Workers: 1 live; 1 not seen for a minute." in output.out
    assert "Failed within 1 hour: 1 job." in output.out
    data = jobs("stats", "--json", "--window=2h").json
    assert data["window"] == 7200
    assert [queue["name"] for queue in data["queues"]] == ["held", "mail"]


def test_stats_of_a_task_count_the_failures_under_its_alias(jobs):
    JobFactory(failed=True, task="old")
    JobFactory(failed=True, task="another")
    with temporary_task(lambda: None, name="new", aliases=["old"]):
        assert "Failed within 1 hour: 1 job." in jobs("stats", "--task=new").out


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
    output = jobs("stats", "--since=2001-07-01", "--until=2001-07-02")
    assert (
        "from 2001-07-01 00:00:00 NDT to 2001-07-02 00:00:00 NDT: 1 job." in output.out
    )
    assert jobs("stats", "--since=1h", "--until=2h").code == 2
    assert jobs("stats", "--until=0001-01-01").code == 2


def test_stats_mark_capped_counts(jobs, monkeypatch):
    """The number of queues, their job counts and the failure counts are all capped."""
    patch_monitoring_limits(
        monkeypatch, MAX_JOB_COUNT=2, MAX_FAILURE_COUNT=2, MAX_QUEUES=1
    )
    monkeypatch.setattr(stats_report, "MAX_JOB_COUNT", 2)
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
    output = jobs("workers")
    first, second = output.lines[1:]
    assert first.split()[:2] == ["w1", "live"] and "mail, *" in first and " 2 " in first
    assert second.split()[:2] == ["w2", "silent"]
    one, other = jobs("workers", "--json").json
    assert (one["name"], one["running"], one["live"]) == ("w1", 2, True)
    assert not other["live"]


def test_schedules(jobs):
    none = jobs("schedules").out
    assert none.startswith("There are no schedules. ") and "syncschedules" in none
    fine = create_schedule(every(minutes=10), args=[1, 2], name="a", ago=15 * INTERVAL)
    fire_schedule(fine)
    broken = create_schedule(
        cron("5 4 * * *", tz="Europe/Paris"), name=f"b{ESCAPE_SEQUENCES}"
    )
    Schedule.objects.filter(pk=broken.pk).update(
        problem=f"No such task.{ESCAPE_SEQUENCES}"
    )
    output = jobs("schedules")
    assert "\x1b" not in output.out
    first, second, problem = output.lines[1:]
    assert first.startswith("a ") and " active " in first and "every 600 s" in first
    fine.refresh_from_db()
    assert format_local_time(fine.last_tick) in first and first.endswith(" 1")
    assert " broken " in second and "5 4 * * * Europe/Paris" in second
    assert "No such task." in problem
    one, other = jobs("schedules", "--json").json
    assert one["fired"] == 1 and one["last_tick"] == fine.last_tick.isoformat()
    assert other["problem"] == f"No such task.{ESCAPE_SEQUENCES}"
    with capture_statements() as seen:
        jobs("schedules")
    assert len(seen) == 1


def test_schedules_fit_a_narrow_terminal(jobs, monkeypatch):
    name = "shop.tasks.reports.send_the_weekly_report"
    fire_schedule(
        create_schedule(
            cron("5 4 * * *", tz="Europe/Paris", args=[1, 2]),
            name=name,
            ago=50 * INTERVAL,
        )
    )
    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    output, stored = jobs("schedules"), Schedule.objects.get()
    assert max(map(len, output.lines)) <= 80
    times = map(format_local_time, (stored.last_tick, stored.next_tick))
    for whole in (name, stored.task, "5 4 * * * Europe/Paris", "1 job", *times):
        assert whole in output.out


def test_schedules_reports_truncation(jobs):
    for name in ("a1", "a2", "b"):
        create_schedule(name=name)
    assert "the first 1 of 2" in jobs("schedules", "--search=a", "--limit=1").out
    assert [one["name"] for one in jobs("schedules", "list", "b", "--json").json] == [
        "b"
    ]


def test_schedule_lifecycle(jobs):
    given = ["--task=tests.tasks.add", "--every=15m", "--args=[1,2]"]
    output = jobs("schedules", "put", "s", *given, '--options={"dedup": {"id": "d"}}')
    stored = Schedule.objects.get()
    assert (
        stored.expression == "900" and format_local_time(stored.next_tick) in output.out
    )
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
    "arguments, code, text",
    [
        ("pause", 2, "pause NAME"),
        ("pause t", 1, "no schedule 't'"),
        ("remove s", 1, "is declared in code"),
        ("remove s --search=x", 2, "does not accept --search"),
        ("run s --args=[1,2,3]", 1, "don't fit"),
        ("put t --every=1h", 2, "needs --task"),
        ("put t --task=gone --every=1h", 2, "No task is registered"),
        ("put t --task=tests.tasks.add --cron=x", 2, "not a valid cron line"),
        ("put t --task=tests.tasks.add --every=1h --options=[]", 2, "JSON object"),
    ],
)
def test_schedules_rejects_invalid_usage(jobs, arguments, code, text):
    declared = create_declared_schedule()
    output = jobs("schedules", *arguments.split())
    assert output.code == code and text in output.err
    assert Schedule.objects.get() == declared


# --- All subcommands


@pytest.mark.parametrize("verb", ["list", "stats", "schedules"])
@pytest.mark.parametrize("limit", [0, -1, 10**23, "x"])
def test_out_of_range_limit_is_usage_error(verb, limit):
    with pytest.raises(CommandError, match="at least 1 and at most 1,000,000,000"):
        call_command("jobs", verb, f"--limit={limit}")


def test_database_option(jobs):
    job = JobFactory(using="other", failed=True)
    assert listed_ids(jobs("list", "--database=other")) == [job.pk]
    assert jobs("list").out == "No job matches.\n"
    assert jobs("show", job.pk, "--database=other").code == 0
    assert jobs("why", job.pk, "--database=other").code == 0
    assert jobs("retry", job.pk, "--database=other", "--yes").code == 0
    assert jobs("cancel", job.pk, "--database=other", "--yes").code == 0
    assert jobs("stats", "--database=other").code == 0
    assert jobs("workers", "--database=other").code == 0
    assert row(job, "other")["status"] == Status.CANCELLED


def test_database_error_is_reported_in_one_line(jobs):
    """The command prints one line instead of a traceback, unless --traceback is given."""
    with failing_statements(OperationalError("gone"), times=9):
        output = jobs("list")
    assert output.code == 1
    assert output.err == "Error from the database 'default': gone\n"


def test_colours(jobs, monkeypatch):
    JobFactory()
    assert "\x1b[33mpending" in jobs("list", force_color=True).out
    assert "\x1b" not in jobs("list", no_color=True).out
    monkeypatch.setenv("NO_COLOR", "1")
    assert "\x1b" not in jobs("list", force_color=True).out


def test_each_subcommand_has_help(jobs, capsys):
    for verb in SUBCOMMANDS:
        with pytest.raises(SystemExit) as ended:
            call_command("jobs", verb, "--help")
        assert ended.value.code == 0
        text = capsys.readouterr().out
        assert "--json" in text and "--database" in text
    with pytest.raises(CommandError, match=r"jobs list\|show\||invalid choice"):
        call_command("jobs")


@pytest.mark.parametrize(
    "command", [["list"], ["cancel", "--yes"], ["resume", "--yes"]]
)
def test_state_ready_points_to_the_jobs_of_paused_queues(jobs, command):
    JobFactory(queue="mail")
    Queue.objects.pause("mail")
    assert "--state paused" in jobs(*command, "--state=ready", "--json").err
    assert "paused" not in jobs(*command, "--state=ready", "--queue=default").err
    assert Job.objects.pending().exists()
