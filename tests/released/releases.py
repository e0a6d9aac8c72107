"""The releases that today's package must stay compatible with, and how their tests are adapted.

An entry in RELEASES is all that the tests need: they take the release's package and
examples from its commit.

Only private names, wording and warnings may be bridged here. Never edit an example's code:
if it fails, restore the behaviour in the package.
"""

from collections.abc import Sequence
from typing import NamedTuple

import pytest

# Replacements in the tests of every release.
HARNESS_EDITS = {
    # New warnings are allowed.
    '"-W", "error"': '"-W", "ignore"',
    '"--fail-level",\n        "WARNING"': '"--fail-level=ERROR"',
    # This check recognizes only the SQL of its own release.
    "token_guard.install()": "",
    # Subprocesses keep the path to today's package.
    '"PYTHONPATH": str(ROOT)': '"PYTHONPATH": os.environ["PYTHONPATH"]',
    '"PYTHONPATH": str(tmp_path)': (
        '"PYTHONPATH": f"{tmp_path}:" + __import__("os").environ["PYTHONPATH"]'
    ),
    # So do the tutorial's commands, which therefore need no virtual environment.
    "DJANGO|PYTHON|": "DJANGO|",
    r"{ACTIVATE}\n": "",
    'command.replace("pip install", PIP)': 're.sub(".*(venv|pip install).*", "true", command)',
}
# Private names that the releases' tests use, and what they are called today. A name or
# module that has only moved needs no entry.
RENAMES = {
    "_tasks": "_tasks_by_name",
    "conf.problems": "conf.get_errors",
    "firing.fire": "firing.create_due_jobs",
    "make_due_jobs": "create_due_jobs",
    "jobs import scheduled": "schedules import firing as scheduled",
    "found.solo_due": "found.has_due_isolated_jobs",
    "found.suspects": "found.has_due_isolated_jobs",
    "worker import bounded": "worker.connections import statement_timeout",
    "worker import database": "worker.connections import statement_timeout",
    "bounded.let_go": "statement_timeout.remove_statement_timeout",
    "database.lift_time_limit": "statement_timeout.remove_statement_timeout",
    "LONGEST_DATA": "MAX_RECORDED_ARGUMENTS_LENGTH",
    "MOST_STEPS": "MAX_TIMELINE_STEPS",
    "PER_QUEUE": "PER_QUEUE_KEYS",
    "Rule": "RetentionRule",
    "rank": "get_queue_position",
    "Selection": "QueueSelection",
    "VERBS": "SUBCOMMANDS",
    "Cancellation": "CancelResult",
    "ForcedRelease": "ReleaseResult",
    "MadeDue": "RunNowResult",
    "Removal": "RemoveResult",
    "Retrial": "RetryResult",
    "].shown": "].redact_columns",
}


class Release(NamedTuple):
    #: The version, which also names the release's snapshot in this folder.
    name: str
    commit: str
    #: Maps each settings module to the tests that run examples with it.
    tests: dict[str, list[str]]
    #: Tests that run no example, but require a page to list all that the package has today.
    deselected: Sequence[str] = ()
    #: Expectations that were no promise, as (file, old text, new text).
    exceptions: Sequence[tuple[str, str, str]] = ()


COMMON_TESTS = [
    "database/test_*_docs.py",
    "crash/test_deployment.py",
    "crash/test_readme.py",
    "crash/test_tutorial.py",
    "unit/test_example_shop.py",
]
TESTS_SINCE_0_2_0 = {
    "tests.settings": [
        "manual/**/test_*.py",
        "database/repository/test_coming_from_tables.py",
        "database/repository/test_operations_docs.py",
        "database/db/test_routing.py::test_each_job_is_stored_in_the_database_of_its_queue",
        "database/worker/test_web.py::test_responds_with_counts_although_a_job_failed",
        "crash/test_demo.py::test_demo_prints_expected_counts",
        "crash/test_deployment.py",
        "crash/test_other_apps.py::test_documented_settings_pass_the_checks",
        "crash/test_readme.py",
        "crash/test_timed.py::test_job_of_killed_call_is_run_by_a_later_call[--processes=1]",
        "crash/test_tutorial.py",
        "unit/repository/test_example_shop.py",
    ],
    "tests.celery.settings": [
        "celery/test_docs.py",
        "celery/test_manual.py",
        "celery/beat/test_import.py::test_documented_output",
        "celery/beat/test_import.py::test_output_in_the_manual",
    ],
}
TESTS_SINCE_0_6_0 = {
    **TESTS_SINCE_0_2_0,
    "tests.celery.settings": [
        "celery/test_docs.py",
        "celery/test_manual.py",
        "celery/beat/test_import.py::test_documented_output",
    ],
}
DESELECTED_SINCE_0_3_0 = [
    "manual/reference/test_backend.py::test_all_options_are_documented",
    "manual/reference/test_schedules.py::test_options_table_lists_all_options",
    "manual/reference/test_monitoring.py::test_documented_problems_and_warnings_are_complete",
    "manual/reference/test_troubleshooting.py::test_documented_causes_are_complete",
    # These test only the harness.
    "manual/test_guesses.py",
    "manual/test_pages.py",
]
EXCEPTIONS_SINCE_0_3_0 = [
    # The warnings plugin, which registers this marker, is turned off.
    ("pyproject.toml", "markers = [", 'markers = ["filterwarnings",'),
    # For the same reason, a warning isn't raised as an error.
    (
        "tests/manual/reference/test_scaling.py",
        "with pytest.raises(RuntimeWarning,",
        "with __import__('warnings').catch_warnings(action='error'), "
        "pytest.raises(RuntimeWarning,",
    ),
]
OPERATIONS = "tests/database/test_operations_docs.py"
TROUBLESHOOTING = "tests/manual/test_troubleshooting.py"
# The exceptions that the first two releases share.
EARLY_EXCEPTIONS = [
    # A fixture patches a private constant that is gone.
    ("tests/conftest.py", 'float("inf"))', "None, create=True)"),
    # The private method that redacted messages is gone.
    (OPERATIONS, "cleaned = ", "return  # "),
    # checkjobs was reworded.
    ("docs/tutorial.md", "All is well.", "No problems found."),
    # There are more kinds of events, and more options of schedules.
    (OPERATIONS, "sorted(told) == sorted(", "set(told) <= set("),
    ("tests/database/test_schedules_docs.py", "told == fields", "told <= fields"),
]

# The latest release comes last.
RELEASES = [
    Release(
        "0.1.0",
        "5a8064c914bd48f5bc3dc762cd3d4dfcaf377a8d",
        tests={
            "tests.settings": [
                *COMMON_TESTS,
                "database/test_readme.py",
                "database/test_prune.py::test_the_docs_are_right",
                "crash/test_demo.py::test_the_demo_counts_what_it_must_each_time",
            ]
        },
        deselected=[
            "database/test_backend_docs.py::test_the_options_are_named",
            "database/test_operations_docs.py::test_table_of_causes",
            "database/test_operations_docs.py::test_tables_of_verbs_and_exit_codes",
        ],
        exceptions=[
            *EARLY_EXCEPTIONS,
            # why() has gained a hint.
            (
                OPERATIONS,
                "last minute.",
                "last minute. Start one with manage.py runjobs.",
            ),
            # There are more subcommands, and more settings of queues.
            (OPERATIONS, "verbs == set(", "verbs <= set("),
            ("tests/database/test_queues_docs.py", "PER_QUEUE} ==", "PER_QUEUE} >="),
            # A private function is gone.
            (
                "tests/database/test_dedup_docs.py",
                "dedup_constraint(Job.objects.all())",
                "next(c for c in Job._meta.constraints if 'dedup' in c.name)",
            ),
        ],
    ),
    Release(
        "0.2.0.dev0",
        "1e6ecdbf9f1341cc355040b6741e2d94531652d6",
        tests={
            "tests.settings": [
                *COMMON_TESTS,
                "database/test_readme.py",
                "database/test_remove_prune.py::test_the_docs_are_right",
                "crash/test_demo.py::test_the_demo_counts_what_it_must",
            ]
        },
        deselected=[
            "database/test_backend_docs.py::test_the_options_are_named",
            "database/test_operations_docs.py::test_list_of_causes",
            "database/test_operations_docs.py::test_verbs_and_their_limits",
        ],
        exceptions=[
            *EARLY_EXCEPTIONS,
            # The hint of why() was reworded.
            ("docs/tutorial.md", " manage.py runjobs starts one.", ""),
            (
                OPERATIONS,
                'manage.py runjobs starts "\n        "one.',
                "Start one with manage.py runjobs.",
            ),
        ],
    ),
    Release(
        "0.2.0.dev0-eeaa279",
        "eeaa279204fb1d66058e00760b4ac01adec6e2a3",
        tests={
            "tests.settings": [
                *COMMON_TESTS,
                "manual/test_*.py",
                "database/test_coming_from_tables.py",
                "database/test_routing.py::test_each_job_is_stored_in_the_database_of_its_queue",
                "database/test_views_run_jobs.py::test_responds_with_counts_although_a_job_failed",
                "crash/test_demo.py::test_demo_prints_expected_counts",
                "crash/test_other_apps.py::test_documented_settings_pass_the_checks",
                "crash/test_timed.py::test_job_of_killed_call_is_run_by_a_later_call[--processes=1]",
            ],
            "tests.celery.settings": [
                "celery/test_docs.py",
                "celery/test_beat_import.py::test_documented_output",
                "celery/test_beat_import.py::test_output_in_the_manual",
            ],
        },
        deselected=[
            "manual/test_backend.py::test_all_options_are_documented",
            "manual/test_schedules.py::test_options_table_lists_all_options",
            "manual/test_monitoring.py::test_documented_problems_and_warnings_are_complete",
            "manual/test_troubleshooting.py::test_documented_causes_are_complete",
            # These test only the harness.
            "manual/test_pages.py",
        ],
        exceptions=[
            # The admin's button was renamed.
            ("tests/manual/test_workflows.py", '"Resume: 3 jobs"', ': 3 jobs"'),
            # The private method that redacted messages is gone.
            ("tests/manual/test_admin.py", "redact = ", "return  # "),
            # The test omits the example's task, and an unknown task's arguments are hidden.
            (
                TROUBLESHOOTING,
                "JobFactory(pk=41,",
                '[block.run() for block in manual("coming_from.md").blocks()[:2]]; '
                "JobFactory(pk=41,",
            ),
            # Kinds of warnings, events and causes may be added.
            ("tests/manual/test_monitoring.py", "rows} == kinds", "rows} <= kinds"),
            (
                TROUBLESHOOTING,
                'sorted(documented_kinds("Events")) == kinds',
                'set(documented_kinds("Events")) <= set(kinds)',
            ),
            (
                TROUBLESHOOTING,
                "in CauseKind]",
                'in map(CauseKind, documented_kinds("Causes"))]',
            ),
        ],
    ),
    Release(
        "0.2.0",
        "b39aa7c8b2987ddde9516003b2964e2e1a0ab5df",
        tests=TESTS_SINCE_0_2_0,
        deselected=[
            "manual/test_backend.py::test_all_options_are_documented",
            "manual/test_schedules.py::test_options_table_lists_all_options",
            "manual/test_monitoring.py::test_documented_problems_and_warnings_are_complete",
            "manual/test_troubleshooting.py::test_documented_causes_are_complete",
            # These test only the harness.
            "manual/test_pages.py",
        ],
        exceptions=[
            # The warnings plugin, which registers this marker, is turned off.
            ("pyproject.toml", "markers = [", 'markers = ["filterwarnings",'),
            # For the same reason, a warning isn't raised as an error.
            (
                "tests/manual/test_scaling.py",
                "with pytest.raises(RuntimeWarning,",
                "with __import__('warnings').catch_warnings(action='error'), "
                "pytest.raises(RuntimeWarning,",
            ),
        ],
    ),
    Release(
        "0.3.0",
        "1afe6200c17649ca748161b77d491924980edb92",
        tests=TESTS_SINCE_0_2_0,
        deselected=DESELECTED_SINCE_0_3_0,
        exceptions=EXCEPTIONS_SINCE_0_3_0,
    ),
    Release(
        "0.4.0",
        "d9d1a16a563adfe685adbedbdcfd39d396a13914",
        tests=TESTS_SINCE_0_2_0,
        deselected=DESELECTED_SINCE_0_3_0,
        exceptions=EXCEPTIONS_SINCE_0_3_0,
    ),
    Release(
        "0.5.0",
        "550c8ebee13ceed72a4f8131e02605c4375ade07",
        tests=TESTS_SINCE_0_2_0,
        deselected=DESELECTED_SINCE_0_3_0,
        exceptions=EXCEPTIONS_SINCE_0_3_0,
    ),
    Release(
        "0.6.0",
        "7b0048a01d32387cc76275859a8cfa330e48c722",
        tests=TESTS_SINCE_0_6_0,
        deselected=DESELECTED_SINCE_0_3_0,
        exceptions=EXCEPTIONS_SINCE_0_3_0,
    ),
]
COMMITS = {release.name: release.commit for release in RELEASES}


def releases_since(first):
    """Return the names of this release and all later ones, as parameters of a test.

    All but the latest are slow, so that a new release doesn't lengthen the full tier.
    """
    names = list(COMMITS)
    *older, latest = names[names.index(first) :]
    return [*(pytest.param(name, marks=pytest.mark.slow) for name in older), latest]
