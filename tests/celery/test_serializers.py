"""Arguments and results under Celery's serializers."""

from dataclasses import dataclass
from datetime import UTC, date, datetime, time
from decimal import Decimal
from fractions import Fraction
from uuid import UUID

import pytest
from kombu.exceptions import ContentDisallowed, EncodeError
from kombu.utils import json

from django_leasequeue.models import Job
from django_leasequeue.testing import run_jobs
from tests.celery.helpers import get_job, get_statuses, run_all
from tests.celery.shop.tasks import echo

pytestmark = [pytest.mark.server, pytest.mark.django_db]
LOADED = []


@dataclass
class Parcel:
    weight: int

    def __setstate__(self, state):
        LOADED.append(state)
        vars(self).update(state)


VALUES = {
    "everyday": [UUID(int=7), date(2027, 1, 2), time(3, 4), {"a": Decimal("1.10")}],
    "datetimes": [datetime(2027, 1, 2, 3, tzinfo=UTC), datetime(2027, 1, 2, 3)],  # noqa: DTZ001
    "converted": [(1, 2), {1: "a"}],
    "key order": {"zz": 1, "b": 2, "a": {"yy": 1, "x": 2}},
    "numbers": [1.0, 1e22, -0.0, 0.1, True, 1],
    "big integer": 2**70,
    "infinity": float("inf"),
    "bytes": [b"\xff\x00", b"text"],
    "NUL": "a\x00b",
    "surrogate": "a\ud800",
    "emoji": "📦",
}


@pytest.mark.parametrize("value", VALUES.values(), ids=VALUES)
def test_json_values_arrive_as_through_a_broker(celery_task, value):
    received = []

    @celery_task(bind=True)
    def record(self, first, second):
        received.extend([first, second])
        if not self.request.retries:
            self.retry()
        return first

    result = record.delay(value, second=value)
    run_all()

    expected = json.loads(json.dumps(value))
    assert repr([*received, result.get()]) == repr([expected] * 5)
    assert get_statuses() == ["succeeded"]


def test_arguments_beyond_the_usual_limit_of_a_job():
    result = echo.delay("x" * 1_100_000)
    run_jobs()
    assert len(result.get()) == 1_100_000


def test_arguments_beyond_the_limit_of_the_bridge_are_refused(settings):
    settings.LEASEQUEUE = {**settings.LEASEQUEUE, "MAX_ARGUMENT_BYTES": 2000}
    with pytest.raises(ValueError, match="2,000 bytes"):
        echo.delay("x" * 3000)


def test_value_that_json_cannot_encode_is_refused():
    with pytest.raises(EncodeError):
        echo.delay(Parcel(1))


def test_result_that_json_cannot_encode_fails_the_task(celery_task):
    @celery_task
    def pack():
        return Parcel(1)

    result = pack.delay()
    assert run_all() == ["failed"]
    assert isinstance(result.result, EncodeError)


def test_numpy_result_is_left_to_the_serializer_of_celery(configure, celery_task):
    numpy = pytest.importorskip("numpy", reason="Requires the `language-models` extra")

    @celery_task
    def embed():
        return numpy.ones(2)

    result = embed.delay()
    assert run_all() == ["failed"]
    assert isinstance(result.result, EncodeError)

    configure(result_serializer="pickle", accept_content=["json", "pickle"])
    result = embed.delay()
    run_jobs()
    assert type(result.get()) is numpy.ndarray


@pytest.mark.parametrize("serializer", ["json", "pickle"])
@pytest.mark.parametrize("compression", ["gzip", "bzip2"])
def test_compression(configure, serializer, compression):
    configure(accept_content=["json", "pickle"])
    result = echo.apply_async(("a",), serializer=serializer, compression=compression)

    assert get_job(result).args == ["a"]
    run_jobs()
    assert result.get() == "a"


def test_pickle_for_arguments_and_results(configure, celery_task):
    configure(accept_content=["pickle"], result_serializer="pickle")

    @celery_task(serializer="pickle")
    def repack(parcel, *, sizes):
        return parcel, sizes

    result = repack.delay(Parcel(3), sizes={Fraction(1, 3)})
    assert get_job(result).args == ["Parcel(weight=3)"]
    run_jobs()
    assert result.get() == (Parcel(3), {Fraction(1, 3)})


def test_pickle_is_refused_at_the_send_unless_accepted():
    LOADED.clear()
    with pytest.raises(ContentDisallowed):
        echo.apply_async((Parcel(1),), serializer="pickle")
    assert (Job.objects.exists(), LOADED) == (False, [])


def test_stored_pickle_is_not_loaded_unless_accepted(configure):
    configure(accept_content=["json", "pickle"])
    run, revoked = (echo.apply_async((Parcel(1),), serializer="pickle") for _ in "ab")
    configure(accept_content=["json"])
    LOADED.clear()

    revoked.revoke()
    assert run_all() == ["failed"]
    assert (type(run.result), revoked.state) == (ContentDisallowed, "REVOKED")
    assert LOADED == []


def test_keyword_of_the_caller_is_not_taken_for_the_body(celery_task):
    @celery_task
    def get_keywords(**keywords):
        return keywords

    other_body = ["W1tdLCB7fSwge31d", "application/json", "utf-8"]
    result = get_keywords.delay(__celery_body__=other_body)
    run_all()
    assert result.get() == {"__celery_body__": other_body}
