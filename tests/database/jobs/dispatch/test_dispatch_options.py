"""Every option of a dispatch is stored with the value that it had for its own job."""

import datetime as dt

import pytest

from django_leasequeue import Dedup, Rate, Share
from django_leasequeue.models.job import Dependency, GroupWait, Job
from django_leasequeue.tasks.job_spec import DISPATCH_OPTION_NAMES
from tests.support.factories import JobFactory
from tests.support.job_rows import row
from tests.tasks import add

pytestmark = pytest.mark.django_db

START = dt.datetime(2101, 1, 1, tzinfo=dt.UTC)
# For each option, a function that returns its value for the job with the number 0, 1 or 2. Where
# an option takes a list or a dict, the function returns one.
EXAMPLES = {
    "queue": lambda n: f"t{n}",
    "priority": lambda n: n,
    "delay": lambda n: 3600 * n,
    "run_at": lambda n: START + dt.timedelta(days=n),
    "group": lambda n: f"t{n}",
    "max_attempts": lambda n: n + 1,
    "meta": lambda n: {"tags": [f"t{n}"]},
    "dedup": lambda n: Dedup(f"t{n}"),
    "after_group": lambda n: f"t{n}",
    "concurrency": lambda n: [f"t{n}", "shared"],
    "timeout": lambda n: n + 1,
    "expires": lambda n: START + dt.timedelta(days=n),
    "after": lambda n: [Job.objects.order_by("pk")[n].pk],
    "even_if_failed": lambda n: n == 1,
    "rate": lambda n: [Rate(f"t{n}", 1, per=1)],
    "share": lambda n: Share(f"t{n}", weight=n + 1),
}


def generate_specs(option):
    """Yield three specs. A mutable value is one object, which is changed in place for each."""
    other_options = (
        {"after": Job.objects.earliest("pk")} if option == "even_if_failed" else {}
    )
    value = None
    for number in range(3):
        example = EXAMPLES[option](number)
        if isinstance(value, list):
            value[:] = example
        elif isinstance(value, dict):
            value.update(example)
        else:
            value = example
        yield add.using(**{option: value}, **other_options).spec(1, 2)


def read_stored(job):
    """Return what is stored for a job, without the columns that differ between equal jobs."""
    stored = row(job)
    created_at = stored.pop("created_at")
    if stored["run_at"] < START:
        stored["run_at"] = round((stored["run_at"] - created_at).total_seconds() / 60)
    del stored["id"], stored["nonce"], stored["last_token"]
    for model in (Dependency, GroupWait):
        related = model.objects.filter(job=job.pk).values()
        stored[model] = [{**values, "id": None, "job_id": None} for values in related]
    return stored


def test_every_option_has_an_example():
    assert EXAMPLES.keys() == DISPATCH_OPTION_NAMES


@pytest.mark.parametrize("option", EXAMPLES)
def test_batch_stores_each_jobs_own_value(option):
    JobFactory.create_batch(3)  # for `after`
    expected = []
    for spec in generate_specs(option):
        expected.append(read_stored(Job.objects.dispatch(**spec._asdict()).job))
    assert expected[0] != expected[1] != expected[2]
    Job.objects.update(dedup_id=None)

    jobs = [job for job, _ in Job.objects.dispatch_many(generate_specs(option))]
    assert list(map(read_stored, jobs)) == expected


@pytest.mark.parametrize("option", EXAMPLES)
def test_jobs_of_a_batch_share_no_list_or_dict(option, settings):
    # A queue's rate gives jobs a list in `limits` even if none of their options is mutable.
    settings.LEASEQUEUE = {"QUEUES": {"t0": {"RATE": {"limit": 5, "per": 1}}}}
    JobFactory()  # for `after`
    spec = next(generate_specs(option))
    first, second = (job for job, _ in Job.objects.dispatch_many([spec, spec]))
    for name, value in vars(first).items():
        if isinstance(value, (list, dict)):
            assert value is not getattr(spec, name, None), name
            assert first is second or value is not getattr(second, name), name


@pytest.mark.parametrize("expires", [None, 60], ids=["by column", "by row"])
def test_each_job_of_a_series_has_its_own_limits(expires, settings):
    settings.LEASEQUEUE = {"QUEUES": {"t0": {"RATE": {"limit": 5, "per": 1}}}}
    spec = add.using(queue="t0", expires=expires).spec(1, 2)
    first, second = (job for job, _ in Job.objects.dispatch_many([spec, spec]))
    assert first.limits == row(first)["limits"] == row(second)["limits"]
    first.limits[0]["limit"] = 6
    assert second.limits == row(second)["limits"]
