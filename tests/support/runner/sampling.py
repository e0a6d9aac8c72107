"""Choose the test files of `--sample`, which keeps CI within its 15 minutes.

Every sample has the core. Each other file of the default run is in exactly one sample.
"""

import zlib

from example_project import bootstrap
from tests.support.runner import matrix

SAMPLES = [1, 2, 3]
# The path prefixes of the core: leases, dedup ids, races, processes, upgrades and packaging.
CORE_TESTS = (
    matrix.FUNCTION_TESTS,
    matrix.RACE_TESTS,
    matrix.RELEASED_TESTS,
    "tests/unit",
    "tests/celery/run/test_running.py",
    "tests/crash/test_demo.py",
    "tests/crash/test_sigkill.py",
    "tests/database/jobs/leases/test_claim.py",
    "tests/database/jobs/dispatch/test_dedup_",
    "tests/database/jobs/dispatch/test_dispatch.py",
    "tests/database/jobs/leases/test_lease_",
    "tests/database/worker/supervisor/test_lease_keeper.py",
    "tests/database/migrations/test_migrations.py",
    "tests/database/jobs/leases/test_settle.py",
    "tests/model/test_examples.py",
    "tests/programs/test_examples.py",
)


def sample_parts(parts, database, sample):
    """Return `parts` with only the files of this sample, and without the empty parts."""
    # The offset spreads a file's runs on different databases over the samples.
    offset = matrix.DATABASES.index(database) if database in matrix.DATABASES else 0

    def is_sampled(file):
        index = (zlib.crc32(file.encode()) + offset) % len(SAMPLES)
        return file.startswith(CORE_TESTS) or SAMPLES[index] == sample

    return {
        part: files
        for part, arguments in parts.items()
        if (files := list(filter(is_sampled, list_files(arguments))))
    }


def list_files(arguments):
    """Return the test files that a part's paths and --ignore options select."""
    ignored, files = [], []
    for argument in arguments:
        if argument.startswith("--ignore="):
            ignored.append(argument.removeprefix("--ignore="))
        elif (path := bootstrap.ROOT / argument).is_dir():
            found = sorted(path.rglob("test_*.py"))
            files += [str(file.relative_to(bootstrap.ROOT)) for file in found]
        else:
            files.append(argument)
    return [file for file in files if not file.startswith(tuple(ignored))]
