"""A worker of a released version runs beside a timed worker."""

import pytest

from tests.crash.test_released import database, start, unpacked, wait_for_success  # noqa: F401

POPULATE_SCRIPT = """
call_command("migrate", verbosity=0)
tasks.fill_more(path)
"""


@pytest.mark.slow
@pytest.mark.parametrize("unpacked", ["0.1.0", "0.2.0.dev0"], indirect=True)
def test_each_job_runs_once(start, announcement, monkeypatch, tmp_path):  # noqa: F811
    wait_for_success(start("new", script=POPULATE_SCRIPT))
    monkeypatch.setenv("LEASEQUEUE_TEST_ANNOUNCEMENT", announcement.path)
    workers = [
        start(version, "runjobs", option, "--threads=2", "--verbosity=0")
        for version, option in [("old", "--drain"), ("new", "--for=5m")]
    ]
    # Block all jobs until each worker is running one.
    processes = set()
    while len(processes) < len(workers):
        processes.add(announcement.wait())
    announcement.release(1000)
    for worker in workers:
        wait_for_success(worker)
    runs = [line.split() for line in (tmp_path / "log").read_text().splitlines()]
    assert len(runs) == len({word for word, _ in runs}) == 200
    assert {version for _, version in runs} == {"old", "new"}
