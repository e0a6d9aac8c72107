"""Tests for the limits on the jobs, bytes and links of one dispatch."""

import tracemalloc
from itertools import count

import pytest
from asgiref.sync import async_to_sync

from django_leasequeue import Group, chain
from django_leasequeue.models import Job
from tests.tasks import add

pytestmark = pytest.mark.django_db


@pytest.fixture(autouse=True)
def low_limits(settings):
    settings.LEASEQUEUE = {
        "MAX_DISPATCH_JOBS": 20,
        "MAX_DISPATCH_BYTES": 40_000,
        "MAX_DISPATCH_LINKS": 9,
    }


def make_specs(number, **options):
    return [add.using(**options).spec(index, 1) for index in range(number)]


def endless(make_spec):
    for index in count():
        assert index < 100, "The dispatch doesn't stop reading."
        yield make_spec(index)


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize(
    ("make_spec", "setting"),
    [
        (lambda n: add.spec(n, 1), "JOBS"),
        (lambda n: add.using(dedup=str(n)).spec(n, 1), "JOBS"),
        (lambda n: add.spec("a" * 2_000, 1), "BYTES"),
        (lambda n: add.using(meta={"a": "a" * 1_000}).spec(n, 1), "BYTES"),
        (lambda n: add.using(after=[1, 2, 3]).spec(n, 1), "LINKS"),
    ],
)
def test_endless_generator_is_refused(make_spec, setting, is_async):
    @async_to_sync
    async def adispatch_many(specs):
        await Job.objects.adispatch_many(specs)

    dispatch_many = adispatch_many if is_async else Job.objects.dispatch_many
    with pytest.raises(ValueError, match=rf"LEASEQUEUE\['MAX_DISPATCH_{setting}'\]"):
        dispatch_many(endless(make_spec))
    assert not Job.objects.exists()


@pytest.mark.parametrize(
    "make_spec",
    [
        lambda n: add.spec([{"id": n, "count": 2} for _ in range(100)], 1),
        lambda n: add.spec([*range(1_000, 1_500)], 1),
        lambda n: add.spec(f"{n:2000}", 1),
        lambda n: add.using(dedup=f"{n}").spec(f'{n}, "[a]", {{b}}' * 200, 1),
        lambda n: add.using(dedup=f"order:{n}").spec(n, 1),
        lambda n: add.using(meta={"a": [{"id": n} for _ in range(50)]}).spec(n, 1),
    ],
    ids=["dicts", "numbers", "text", "csv", "dedup", "meta"],
)
def test_limit_of_bytes_is_close_to_the_memory_taken(make_spec, settings):
    settings.LEASEQUEUE = {"MAX_DISPATCH_BYTES": (limit := 1_000_000)}
    Job.objects.dispatch_many([make_spec(0)])  # This imports modules.
    tracemalloc.start()
    try:
        with pytest.raises(ValueError, match="MAX_DISPATCH_BYTES"):
            Job.objects.dispatch_many(map(make_spec, count()))
        assert limit / 2 < tracemalloc.get_traced_memory()[1] < limit * 1.5
    finally:
        tracemalloc.stop()


def test_limit_of_jobs_is_inclusive():
    with pytest.raises(ValueError, match=r"more than the 20 jobs .* Split the specs"):
        Job.objects.dispatch_many(make_specs(21))
    assert len(Job.objects.dispatch_many(make_specs(20))) == 20


def test_chain_refuses_too_many_links_before_the_dispatch():
    with pytest.raises(ValueError, match=r"more than the 9 links .* after=Group"):
        chain(make_specs(2), make_specs(5))
    assert len(Job.objects.dispatch_many(chain(make_specs(3), make_specs(3)))) == 6


def test_queryset_takes_a_link_for_each_job_and_a_group_takes_one():
    Job.objects.dispatch_many(make_specs(10, group="pages"))
    with pytest.raises(ValueError, match="MAX_DISPATCH_LINKS"):
        add.using(after=Job.objects.all()).dispatch(1, 2)
    with pytest.raises(ValueError, match="MAX_DISPATCH_LINKS"):
        Job.objects.dispatch_many(make_specs(2, after=Job.objects.all()[:5]))
    Job.objects.dispatch_many(make_specs(9, after=Group("pages")))
    assert Job.objects.count() == 19


def test_repeated_spec_takes_a_link_for_each_of_its_jobs():
    first = add.spec(1, 2)
    with pytest.raises(ValueError, match="MAX_DISPATCH_LINKS"):
        Job.objects.dispatch_many([first] * 5 + make_specs(2, after=first))
    assert not Job.objects.exists()
