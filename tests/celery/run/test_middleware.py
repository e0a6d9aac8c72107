"""An exception from job middleware fails a Celery task, whose errbacks are then called."""

from contextlib import contextmanager

import pytest

from django_leasequeue import Cancel, Retry, Snooze
from django_leasequeue.models import Job
from tests.celery.helpers import run_all
from tests.celery.shop.tasks import echo

pytestmark = pytest.mark.django_db


@pytest.mark.parametrize(
    ("on_exit", "error"),
    [
        (False, KeyError()),
        (False, SystemExit()),
        (True, KeyError()),
        (True, Retry(1)),
        (True, Snooze(1)),
        (True, Cancel()),
        (True, SystemExit()),
    ],
)
@pytest.mark.parametrize("ignore_result", [False, True])
def test_error_ends_the_chain(
    ignore_result, on_exit, error, celery_task, settings, monkeypatch
):
    calls, errors = [], [error]

    @contextmanager
    def raises_once(context):
        if errors and not on_exit:
            raise errors.pop()
        yield
        if errors:
            raise errors.pop()

    @celery_task(ignore_result=ignore_result)
    def work():
        calls.append(True)

    monkeypatch.setitem(globals(), "raises_once", raises_once)
    settings.LEASEQUEUE = settings.LEASEQUEUE | {
        "MIDDLEWARE": [f"{__name__}.raises_once"]
    }
    result = (work.s().on_error(echo.si("errback")) | echo.si("next")).delay()
    assert run_all(through=60) == ["failed", "succeeded"]
    assert Job.objects.get(task=echo.name).args == ["errback"]
    assert (len(calls), result.parent.state) == (on_exit, "FAILURE")
    with pytest.raises(KeyError if isinstance(error, KeyError) else RuntimeError):
        work.AsyncResult(result.parent.id).get()
