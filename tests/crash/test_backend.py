"""Tasks defined with django.tasks, run by real worker processes."""

from tests import tasks as own
from tests.support.tasks import django_tasks as tasks


def test_django_task_is_recovered_after_killing_its_process(
    worker_process, settings, tmp_path
):
    """Tasks of both decorators run in the same worker, and the result lists both worker ids."""
    settings.LEASEQUEUE = tasks.SETTINGS
    killed = tasks.die_once.enqueue(str(tmp_path / "died"))
    others = [tasks.answer_soon.enqueue(), tasks.return_result_id.enqueue()]
    job = own.add.dispatch(1, 2).job
    worker = worker_process("--drain", settings=tasks.SETTINGS)
    assert worker.wait() == 0
    for result in [killed, *others]:
        result.refresh()
    assert [result.status for result in [killed, *others]] == ["SUCCESSFUL"] * 3
    assert [result.return_value for result in others] == [42, others[1].id]
    assert (killed.return_value, killed.attempts) == (1, 2)
    assert len(set(killed.worker_ids)) == 2
    assert "SIGKILL" in killed.errors[0].traceback
    job.refresh_from_db()
    assert job.result == 3
