"""The samples that CI runs."""

import re
import subprocess
import sys
from collections import defaultdict

import pytest

from tests.support.processes import ROOT
from tests.support.runner import matrix, sampling
from tests.unit.support.test_command import FILES, SERVERLESS_DIRS, create_session


def list_planned_runs(*arguments):
    session = create_session(arguments, 11, 13)
    session.plan({})
    return [run for run in session.runs if run.is_pytest]


def list_files(run):
    paths = [word for word in run.command if re.match("(--ignore=)?tests(/|$)", word)]
    return matrix.list_files(paths)


@pytest.fixture(scope="module")
def files_by_target():
    """Map each target to the files that CI passes to pytest."""
    files = defaultdict(set)
    for run in list_planned_runs("--checks", "--sample=1"):
        assert "not slow" not in run.command
        target = re.search(r"--sample-target=(\S+)", " ".join(run.command))[1]
        files[target].update(list_files(run))
    return files


def list_samples(test_id, target, *, is_slow=False):
    return [
        sample
        for sample in sampling.SAMPLES
        if sampling.is_in_sample(test_id, is_slow=is_slow, target=target, sample=sample)
    ]


def test_every_test_belongs_to_a_run(files_by_target):
    """A test may skip all databases but one, so each of them must have its file."""
    in_matrix = {
        file for run in list_planned_runs("--matrix") for file in list_files(run)
    }
    assert in_matrix == FILES
    for file in FILES - {f"tests/{name}" for name in sampling.LONG_TRIALS}:
        databases = ["sqlite"] if file.startswith(SERVERLESS_DIRS) else matrix.DATABASES
        for database in databases:
            assert file in files_by_target[database]
            assert list_samples(f"{file}::test_any", database, is_slow=True)


def test_no_test_is_in_a_file_that_pytest_ignores():
    # The type checkers read tests/typing.
    for path in {*ROOT.glob("tests/**/*.py")} - {*ROOT.glob("tests/typing/*")}:
        if re.search(r"^(async )?def test_", path.read_text(), re.M):
            assert path.name.startswith("test_"), path


@pytest.mark.parametrize("target", sampling.TARGETS)
def test_core_names_tests_that_its_target_runs(target, files_by_target):
    for prefix in sampling.CORE_TESTS[target]:
        path, _, name = f"tests/{prefix}".partition("::")
        assert any(file.startswith(path) for file in files_by_target[target]), prefix
        if name:
            not_slow = rf"(?<!mark\.slow\n)^(def|class) {name}"
            assert re.search(not_slow, (ROOT / path).read_text(), re.M), prefix


@pytest.mark.parametrize(
    ("file", "target", "is_slow", "count"),
    [
        ("concurrency/jobs/leases/test_claim.py", "mysql", False, 48),
        ("crash/test_sigterm.py", "sqlite", False, 4),
        ("crash/test_sigterm.py", "sqlite", True, 1),
        ("crash/test_sigterm.py", "postgres", False, 1),
        ("crash/test_sigterm.py", sampling.OLDEST, False, 1),
        ("crash/test_benchmarks.py", "sqlite", False, 0),
    ],
)
def test_number_of_samples_with_a_test(file, target, is_slow, count):
    assert (
        len(list_samples(f"tests/{file}::test_any", target, is_slow=is_slow)) == count
    )


def test_ci_chooses_among_all_samples():
    assert f"% {len(sampling.SAMPLES)} + 1" in (ROOT / ".ci/run").read_text()


def test_plugin_selects_the_sample(tmp_path):
    (tmp_path / "test_many.py").write_text(
        "import pytest\n@pytest.mark.parametrize('n', range(200))\ndef test_n(n): pass"
    )
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q"]
    command += ["-p", sampling.__name__, "--sample=7", "--sample-target=mysql"]
    env = {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    output = subprocess.check_output(command, cwd=tmp_path, env=env, text=True)
    test_ids = [f"test_many.py::test_n[{n}]" for n in range(200)]
    expected = [test for test in test_ids if 7 in list_samples(test, "mysql")]
    assert re.findall(".*::.*", output) == expected != []
