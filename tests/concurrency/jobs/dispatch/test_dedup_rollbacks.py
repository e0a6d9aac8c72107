"""A stress test with many callers, many dedup ids and random rollbacks."""

import random
from collections import defaultdict

import pytest
from django.conf import settings
from django.db import OperationalError, connection, transaction

from django_leasequeue import db
from django_leasequeue.models import Job
from tests.support.helpers import DEADLINE, REPEAT_FACTOR, together
from tests.tasks import add

pytestmark = pytest.mark.skipif(
    settings.DATABASE == "sqlite", reason="SQLite has no row locks"
)

CALLERS, IDS = 64, 100 * REPEAT_FACTOR
# The average number of callers that dispatch each dedup id.
CALLERS_PER_ID = 6 if REPEAT_FACTOR == 1 else 2


class DeliberateRollback(Exception):
    pass


@pytest.mark.slow
def test_one_job_per_dedup_id_despite_rollbacks():
    """Several callers dispatch each dedup id, and a third of the transactions roll back."""

    def call(number):
        rng = random.Random(number)
        committed, rolled_back, retries = [], 0, 0
        remaining = [n for n in range(IDS) if rng.randrange(CALLERS) < CALLERS_PER_ID]
        # Use nearly the same order in every caller so that they collide.
        remaining.sort(key=lambda n: n + rng.randrange(20))
        while remaining:
            batch = sorted(remaining[: rng.randint(1, 3)])
            fails = rng.random() < 1 / 3
            try:
                with transaction.atomic():
                    done = [
                        Job.objects.dispatch(add, [n, 0], dedup=f"k{n}") for n in batch
                    ]
                    if fails:
                        raise DeliberateRollback
            except DeliberateRollback:
                rolled_back += 1
            except OperationalError as error:
                # Retry the transaction, as docs/reference/dedup.md tells callers to.
                assert db.is_transient(error, connection)
                retries += 1
                continue
            else:
                committed += zip(batch, done, strict=True)
            del remaining[: len(batch)]
        return committed, rolled_back, retries

    results = together(CALLERS, call, timeout=6 * DEADLINE * max(1, REPEAT_FACTOR / 10))
    jobs = {job.dedup_id: job.pk for job in Job.objects.all()}
    assert len(jobs) == Job.objects.count()
    results_by_id = defaultdict(list)
    for committed, _, _ in results:
        for number, done in committed:
            results_by_id[f"k{number}"].append(done)
    # Every job that was returned in a committed transaction exists, and no other job does.
    assert set(results_by_id) == set(jobs)
    for key, id_results in results_by_id.items():
        assert {done.job.pk for done in id_results} == {jobs[key]}
        assert [done.added for done in id_results].count(True) == 1
    rolled_back = sum(one for _, one, _ in results)
    retries = sum(one for _, _, one in results)
    count = sum(map(len, results_by_id.values()))
    print(
        f"{CALLERS} callers, {IDS} ids: {count} dispatches committed, {len(jobs)} added, "
        f"{rolled_back} transactions rolled back, {retries} run again by the caller"
    )
    assert rolled_back
