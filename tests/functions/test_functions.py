"""A function works as a task as it does in a script, and leaves nothing that harms a job."""

import itertools

import pytest

from tests.functions.project.calls import FUNCTIONS
from tests.functions.trials import SCRIPT_SIGNALS, THREADED_MODES

# "celery" has the bridge's defaults, so its tasks run in the main thread.
MODES = ["thread", "main_thread", "celery", "celery_thread"]
# A shutdown signals the supervisor, a restart every process, and a kill the child.
INTERRUPTIONS = ["time_limit", "shutdown", "restart", "kill"]
# In the main thread, each interrupted function needs a child, so all others are slow.
DEFAULT_MAIN_THREAD_CASES = [
    ("shell_with_timeout", "main_thread", "time_limit"),
    ("pool_fork", "main_thread", "shutdown"),
    ("asyncio_program", "main_thread", "kill"),
]


def runs_by_default(name, mode, ending):
    if FUNCTIONS[name].library or FUNCTIONS[name].is_slow or ending == "restart":
        return False
    if ending == "end":
        return mode != "celery_thread"
    return mode in THREADED_MODES or (name, mode, ending) in DEFAULT_MAIN_THREAD_CASES


def for_each_function(modes, endings):
    cases = [
        (name, mode, ending)
        for mode, ending, name in itertools.product(modes, endings, FUNCTIONS)
        if not (FUNCTIONS[name].needs_main_thread and mode in THREADED_MODES)
    ]
    return pytest.mark.parametrize(
        ("name", "mode", "ending"),
        [
            pytest.param(
                *case, marks=() if runs_by_default(*case) else pytest.mark.slow
            )
            for case in cases
        ],
    )


@for_each_function(["script"], ["end"])
def test_script_leaves_only_the_declared_programs(observe, name, mode, ending):
    script = observe(mode, ending)
    assert bool(script["programs"]) == FUNCTIONS[name].outlives_call
    assert bool(script["programs_after_exit"]) == FUNCTIONS[name].outlives_exit


@for_each_function(["script"], SCRIPT_SIGNALS)
def test_interrupted_script_leaves_nothing_in_its_group(observe, name, mode, ending):
    assert not observe(mode, ending)["programs"] or FUNCTIONS[name].escapes_group


@for_each_function(MODES, ["end"])
def test_task_ends_like_the_script(observe, name, mode, ending):
    script, task = observe("script", "end"), observe(mode, ending)
    assert task["result"] == script["result"]
    assert script["programs"] or not task["programs"]
    assert task["next_job"] == [2, 3, 1]
    assert task["next_result"] == script["result"]
    assert task["programs_after_exit"] == script["programs_after_exit"]


@for_each_function(MODES, INTERRUPTIONS)
def test_interrupted_task_leaves_nothing_running(observe, name, mode, ending):
    script, task = observe("script", "end"), observe(mode, ending)
    if ending == "time_limit":
        assert task["error"] in ["JobTimeout", "TimeLimitExceeded"]
    else:
        assert task["error"] is None
        assert task["is_redelivered"]
    assert task["next_result"] == script["result"]
    # These were seen as soon as the job could have run again.
    assert task["programs"] == []
    if ending != "time_limit" or not FUNCTIONS[name].works_in_thread:
        assert not task["is_at_gate"], "A thread or a newer process is still working."
