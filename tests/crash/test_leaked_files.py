"""A real worker whose process runs out of file descriptors."""

from django_leasequeue.states import Status
from tests.support.job_rows import row
from tests.support.tasks import leaking_tasks
from tests.support.tasks.leaking_tasks import SETTINGS


def test_process_is_replaced_after_the_first_failure(worker_process, settings):
    settings.LEASEQUEUE = SETTINGS
    # Leave enough for the worker's own connections.
    leaking_tasks.leak.dispatch(spare=20)
    _, *later = [leaking_tasks.open_many_files.dispatch().job for _ in range(3)]
    process = worker_process("--drain", "--threads=1", settings=SETTINGS)
    assert process.wait() == 1
    assert process.output.count("it has too many open files") == 1
    for job in later:
        assert (row(job)["status"], row(job)["errors"]) == (Status.SUCCEEDED, [])
