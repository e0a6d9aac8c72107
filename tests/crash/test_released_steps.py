"""Tasks that were written for 0.2.0 do the same work today, whichever version began their job."""

import json

import pytest
from django.db import connection

from tests.crash.test_released import start, unpacked, wait_for_success  # noqa: F401
from tests.released.handover import read_trials
from tests.support.processes import ROOT

pytestmark = [
    pytest.mark.django_db(transaction=True),
    # This stays at 0.2.0, whose guesses are frozen.
    pytest.mark.parametrize("unpacked", ["0.2.0"], indirect=True),
]
MODULE = "tests.released.caught_errors"
# Each task, a fault under which it depends on a guess, and the calls that 0.2.0 then makes.
TASKS = [
    ("raise_after_another_step", "", "aba"),
    ("meet_an_outage_after_another_step", "", "abXX"),
    ("collect_the_exception", "crash b", "aba"),
    ("log_the_exception", "", "ab"),
    ("raise_the_last_error", "", "abcac"),
    ("list_and_sleep", "", "aba"),
    ("tolerate_and_sleep", "", "ab"),
    ("count_up_to_a_threshold", "", "abcac"),
    ("list_failures", "crash b", "abcacP"),
    ("log_failures", "shutdown b", "aRbcP"),
    ("list_some_and_refund_others", "", "aRbFcb"),
    ("count_and_snooze", "", "aFbcFa"),
    ("nest_loops", "shutdown b", "abcdac"),
    ("set_a_flag_in_a_coroutine", "shutdown b", "abcac"),
    ("break_at_the_second_failure", "shutdown b", "abcacd"),
    ("fail_without_steps", "shutdown names", "abcP"),
    ("suppress_a_lost_failure", "shutdown names", "abcP"),
    ("fail_in_a_chunk", "shutdown names", "bcP"),
    ("return_a_failure_in_an_inner_loop", "shutdown b", "abcdP"),
    ("take_two_items", "", "ab"),
    ("break_at_a_count", "", "ab"),
    ("leave_by_an_error", "", "aAbBBcC"),
]


@pytest.fixture
def database():
    return connection.settings_dict["NAME"]


@pytest.fixture
def run_stage(start, unpacked, monkeypatch, tmp_path):  # noqa: F811
    """Return a function that runs a stage in one version, and returns all trials so far."""
    settings = json.dumps({"TASK_MODULES": [MODULE]})
    monkeypatch.setenv("LEASEQUEUE_TEST_SETTINGS", settings)

    def run_stage(version, cases=()):
        package = (unpacked if version == "old" else ROOT) / "django_leasequeue"
        lines = [
            f"import django_leasequeue, {MODULE}",
            f"assert django_leasequeue.__path__ == [{str(package)!r}]",
            "from tests.released import handover",
            f"handover.run_stage(path, {cases!r})",
        ]
        wait_for_success(start(version, script="\n".join(lines)))
        return read_trials(tmp_path / "log")

    return run_stage


def create_case(name, fault="", **options):
    return {"task": f"{MODULE}.{name}", "fault": fault, **options}


def get_work(trial):
    return "".join(trial.calls), trial.outcomes, trial.ending


def compare_versions(run_stage, cases):
    """Check that all jobs of a case do the same work; return those that 0.2.0 ran alone."""
    run_stage("old", cases)
    run_stage("new", cases)
    originals, differences = {}, []
    for trial in run_stage("old"):
        assert trial.ending, trial
        case = trial.task, trial.fault, trial.max_attempts, trial.keep_steps
        work, expected = get_work(trial), get_work(originals.setdefault(case, trial))
        if work != expected:
            differences.append(f"{case} in {trial.versions}: {work} != {expected}")
    assert not differences, "\n".join(differences)
    return list(originals.values())


def test_tasks_do_the_same_work_in_both_versions(run_stage):
    cases = [create_case(name, fault) for name, fault, _ in TASKS]
    resumed = [
        create_case("list_failures", max_attempts=1, keep_steps=keep_steps)
        for keep_steps in (True, False)
    ]
    trials = compare_versions(run_stage, cases + resumed)
    expected = [*(calls for *_, calls in TASKS), "abcacP", "abcabcP"]
    assert ["".join(trial.calls) for trial in trials] == expected
    assert all(trial.has_met_fault for trial in trials if trial.fault)
    assert {trial.ending["status"] for trial in trials} == {"succeeded"}
    assert {outcome for trial in trials for outcome in trial.outcomes[:-1]} == {
        *("given back", "snoozed", "to be retried", "crashed", "failed")
    }


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "options"),
    [
        pytest.param("shutdown names", {}, id="shutdown"),
        pytest.param("crash b", {}, id="crash"),
        pytest.param("crash run", {}, id="late-crash"),
        pytest.param("shutdown b", {"max_attempts": 1}, id="continue"),
        pytest.param("", {"max_attempts": 1, "keep_steps": False}, id="start-over"),
    ],
)
def test_versions_agree_under_other_faults(fault, options, run_stage):
    cases = [create_case(name, fault, **options) for name, *_ in TASKS]
    compare_versions(run_stage, cases)


def test_deploy_adds_retry_failed_to_jobs_under_way(run_stage):
    deploys = [
        ("list_failures", "retry_failed_items", "shutdown b", "abcacP"),
        ("list_failures", "retry_failed_items", "crash b", "abcacP"),
        ("nest_loops", "retry_failed_inner_items", "shutdown b", "abcdac"),
        ("fail_in_a_chunk", "retry_failed_chunks", "", "bcbP"),
        ("count_up_to_a_threshold", "retry_failed_items", "", "abcacP"),
        # The argument doesn't recover "a", which the job has already forgotten.
        ("count_up_to_a_threshold", "retry_failed_items", "shutdown b", "abccP"),
    ]
    cases = [
        create_case(old, fault, max_attempts=attempts, deployed_task=f"{MODULE}.{new}")
        for old, new, fault, _ in deploys
        for attempts in (1, 2)
    ]
    run_stage("old", cases)
    assert {
        (trial.task, trial.fault, "".join(trial.calls), trial.ending["status"])
        for trial in run_stage("new")
        if "new" in trial.versions
    } == {
        (f"{MODULE}.{old}", fault, calls, "succeeded")
        for old, _, fault, calls in deploys
    }
