"""A job that a release left half done continues or is refused, and repeats no finished work.

A case names a task of tests/released/half_done.py, its arguments, and what else happens to its
job before the upgrade. Its value lists the calls that the job makes. A "!" marks a call that
fails, and a "|" the change of version.
"""

import json
import re

import pytest

from tests.crash.test_released import database, run, start, unpacked  # noqa: F401
from tests.released.releases import COMMITS, releases_since

MODULE = "tests.released.half_done"
LATEST = list(COMMITS)[-1]
FIRST_WITH_LOOPS = "0.2.0.dev0-eeaa279"
SOURCES = ["strings", "integers", "uuids", "instances", "dicts", "dates", "range"]
FINAL_ERROR = "Declined: charge"
LEFT_EARLY = (
    "StepRefused: .* left this loop early, or has failed items .* finish the job"
)
NOT_REACHED = r"StepRefused: .* has begun the loop '\w+', .* Call context.each\(\) with"
OLD_SPELLING = "a loop takes a function"

# The cases by the first release that they apply to. A later entry replaces an earlier one, and
# None removes it. A job that doesn't succeed also has a pattern for its error.
CASES = {
    "0.1.0": {
        "kill_in_step": "a | b c",
        "fail_in_step": "a b! | b c",
        "fail_in_step, then failed": "a b! | b c",
        "fail_in_step, then cancelled": "a b! | b c",
        # These releases record no errors, so their own retry would call the step too.
        "fall_back": "charge! invoice ship! | charge ship",
    },
    FIRST_WITH_LOOPS: {
        "raise_after_sleep false": "charge! | charge",
        "sleep": "a | after-a",
        "sleep, then cancelled": "a | after-a",
        "wait": "ask | yes",
        "wait, then answered": "ask | early",
        "time_out": "remind | end",
        **{f'stop_in_loop "{source}"': "a | b c" for source in SOURCES},
        "kill_in_loop": "a b | c",
        "fail_in_loop true": "a b! | b c",
        "fail_in_loop false": "a b! | b c",
        "fail_in_loop false, then failed": "a b! | b c",
        "fail_in_loop false, then cancelled": "a b! | b c",
        "sleep_in_async_loop": "a | b c",
        "sleep_after_loop": "a b c | end",
        # This release records neither a `break` nor the loop around another loop.
        "leave_by_break": "a b | c",
        "sleep_in_inner_loop": ("a1 a2 b1", NOT_REACHED),
        'rewrite_loop "plain for"': ("a", NOT_REACHED),
        'rewrite_loop "renamed"': ("a", NOT_REACHED),
        'rewrite_loop "none"': ("a", OLD_SPELLING),
    },
    "0.2.0": {
        "dispatch_in_step": "a | b",
        "fall_back": "charge! invoice ship! | ship",
        "fall_back, then failed": "charge! invoice ship! | ship",
        "fall_back_to_loop": "charge! a b c ship! | ship",
        "raise_after_sleep true": ("charge! refund", FINAL_ERROR),
        "wait_again, then answered": "remind | early",
        "sleep_in_row": "a A b | B c C",
        "sleep_in_chunk": "ab | AB c C",
        "sleep_in_inner_loop": "a1 a2 b1 | b2 c1 c2",
        "leave_by_error": "a b! refund | end",
        "leave_by_break": ("a b", LEFT_EARLY),
        "retry_failed_items {}": ("a! b c", LEFT_EARLY),
    },
    "0.3.0": {
        "skip_failed_items": "a! b | c",
        'retry_failed_items {"retry_failed": true}': ("a! b c", LEFT_EARLY),
    },
    # A loop is a function now, and a signal between two waits is refused.
    "0.7.0": dict.fromkeys(
        [
            "leave_by_break",
            "retry_failed_items {}",
            'retry_failed_items {"retry_failed": true}',
            'rewrite_loop "plain for"',
            'rewrite_loop "renamed"',
            'rewrite_loop "none"',
            "wait_again, then answered",
        ]
    ),
}


def get_cases(release):
    """Return the calls and the ending of each case that applies to the release."""
    names, cases = list(COMMITS), {}
    for name in names[: names.index(release) + 1]:
        cases |= CASES.get(name, {})
    return {
        case: (value, "succeeded") if isinstance(value, str) else value
        for case, value in cases.items()
        if value is not None
    }


@pytest.fixture
def leave(run, monkeypatch):  # noqa: F811
    """Return a function that leaves the jobs of some cases half done in one version."""
    settings = json.dumps({"TASK_MODULES": [MODULE]})
    monkeypatch.setenv("LEASEQUEUE_TEST_SETTINGS", settings)
    return lambda version, cases: run(
        version, f"import {MODULE}", f"{MODULE}.leave_jobs({list(cases)!r})"
    )


@pytest.fixture
def finish(run, tmp_path):  # noqa: F811
    """Return a function that finishes the jobs in one version, and checks these cases."""

    def finish(version, cases):
        run(version, f"import {MODULE}", f"{MODULE}.finish_jobs(path)")
        found = json.loads((tmp_path / "log").read_text())
        wrong = [
            f"{case}: {found[case]} != {[calls, ending]}"
            for case, (calls, ending) in cases.items()
            if found[case][0] != calls or not re.search(ending, found[case][1])
        ]
        assert not wrong, "\n".join(wrong)

    return finish


@pytest.mark.server
@pytest.mark.parametrize("unpacked", releases_since("0.1.0"), indirect=True)
def test_half_done_jobs_continue_or_are_refused(leave, finish, request):
    cases = get_cases(request.node.callspec.params["unpacked"])
    leave("old", cases)
    finish("new", cases)


@pytest.mark.parametrize("unpacked", [LATEST], indirect=True)
def test_latest_release_continues_new_jobs(leave, finish):
    cases = get_cases(LATEST)
    leave("new", cases)
    finish("old", cases)
