"""A pytest plugin that selects the tests of `--sample`, which keeps CI within 15 minutes.

Every sample has the core. Any other test of the default run is in every 12th sample.
The rest is in one sample each: slow tests, and tests on a database or Python that the
default run doesn't use for them. Only the long trials are left to `--matrix`.
"""

import functools
import re
import zlib

from tests.support.runner import matrix

SAMPLES = range(1, 49)
DEFAULT_RUN_PERIOD = 12
# A target is a database with the newest Python and Django, or one of these two, which
# use the oldest.
OLDEST, PSYCOPG2 = "oldest", matrix.PSYCOPG2_PART
TARGETS = [*matrix.DATABASES, OLDEST, PSYCOPG2]

# The core, as prefixes of test ids. README's "What it promises" runs on every target.
PROMISES = [
    # A committed job runs at least once.
    "database/jobs/dispatch/test_dispatch_transaction.py",
    "concurrency/jobs/leases/test_claim.py",
    "crash/test_sigkill.py::test_job_of_killed_worker_is_recovered",
    # A worker that has lost its lease can't write.
    "concurrency/jobs/leases/test_lease_renew.py",
    "concurrency/jobs/leases/test_settle.py",
    "crash/test_frozen.py::test_resumed_worker_discards_stale_outcome",
    # A crash isn't an attempt, but a job that keeps crashing fails.
    "crash/test_poison.py::test_only_the_job_that_kills_its_process_fails",
    # A dedup id belongs to one job.
    "concurrency/jobs/dispatch/test_dedup.py::test_concurrent_",
    "concurrency/jobs/dispatch/test_dedup.py::test_dispatch_waits_for_uncommitted",
    # An atomic task commits with its job.
    "crash/test_sigkill.py::test_killed_atomic_task_is_rolled_back",
]
# README's "What it does", by the examples of each guide, and its quick start.
FEATURES = ["manual/", "celery/test_docs.py", "crash/test_readme.py"]
UPGRADE = ["crash/test_released.py::test_old_rows_survive_upgrade"]
# Forked children. The prefixes for test_half_open.py and test_sigkill.py include their repetitions.
PRELOAD = [
    "crash/test_half_open.py::test_outcome_is_stored_although",
    "crash/test_preload.py::test_children_share_no",
    "crash/test_preload.py::test_children_outlive",
]
CORE_TESTS = {
    "sqlite": [
        *PROMISES,
        *FEATURES,
        *UPGRADE,
        "crash/test_demo.py::test_demo_prints_expected_counts",
        "crash/test_released_steps.py::test_tasks_do_the_same_work",
        "model/test_examples.py",
        "released/",
        "unit/repository/",
        "unit/support/test_command.py",
        "unit/support/test_sampling.py",
    ],
    "postgres": [*PROMISES, *PRELOAD, *UPGRADE, "crash/test_released.py::TestLongWork"],
    "mysql": [*PROMISES, *PRELOAD, *UPGRADE],
    "mariadb-11.8": [*PROMISES, *UPGRADE],
    OLDEST: [
        *PROMISES,
        *FEATURES,
        "admin/test_admin.py",
        "database/backend/test_backend_backport.py",
        "database/private_api/",
    ],
    PSYCOPG2: [
        *PROMISES,
        "crash/test_driver.py",
        "database/db/test_errors.py",
        "database/test_fields.py",
        "database/worker/connections/test_session_reset.py",
    ],
}
# Tests that take minutes, or need programs that only `--matrix` installs.
LONG_TRIALS = [
    "celery/canvas/test_canvas_faults.py::test_canvases_advance_once_under_random",
    "crash/test_benchmarks.py",
    "crash/test_group_replication.py",
    "crash/test_long_work.py::test_memory_stays_flat",
    "crash/test_other_apps.py",
    "crash/test_wine.py",
]


def is_in_sample(test_id, *, is_slow, target, sample):
    """Return whether this sample runs a test on `target`."""
    name = test_id.removeprefix("tests/")
    if name.startswith(tuple(LONG_TRIALS)):
        return False
    if name.startswith(tuple(CORE_TESTS[target])) and not is_slow:
        return True
    is_default = not is_slow and test_id.partition("::")[0] in _default_files(target)
    period = DEFAULT_RUN_PERIOD if is_default else len(SAMPLES)
    if test_id.startswith(matrix.FUNCTION_TESTS):
        # Cases that differ only in their function share a worker, so keep them together.
        name = re.sub(r"\[\w+", "", name)
    # The offset spreads a test's runs on different targets over the samples.
    return (zlib.crc32(name.encode()) + TARGETS.index(target) - sample) % period == 0


@functools.cache
def _default_files(target):
    parts = matrix.default_parts(target) if target in matrix.DATABASES else {}
    return {file for tests in parts.values() for file in matrix.list_files(tests)}


def pytest_addoption(parser):
    parser.addoption("--sample", type=int, choices=SAMPLES)
    parser.addoption("--sample-target", choices=TARGETS)


def pytest_collection_modifyitems(config, items):
    selected, deselected = [], []
    for item in items:
        is_selected = is_in_sample(
            item.nodeid,
            is_slow=item.get_closest_marker("slow") is not None,
            target=config.option.sample_target,
            sample=config.option.sample,
        )
        (selected if is_selected else deselected).append(item)
    config.hook.pytest_deselected(items=deselected)
    items[:] = selected
