"""Call every queue operation once in a project whose default database is not configured.

test_no_default.py runs this script. So does test_replica.py, to check that all reads go
to the primary database.
"""

import asyncio
import os
import uuid

import django
from asgiref.sync import sync_to_async
from django.db import connections, transaction


async def adispatch(task):
    await task.adispatch(7, 8)
    # Close the connections opened by adispatch().
    await sync_to_async(connections.close_all)()


def main(routed):
    from django_leasequeue import Dedup
    from django_leasequeue.models import Job
    from django_leasequeue.outcomes import Succeeded
    from django_leasequeue.tasks.queue_selection import QueueSelection
    from tests.tasks import add

    jobs = Job.objects if routed else Job.objects.using("other")
    task = add if routed else add.using(database="other")

    def claim(alone=False):
        token = uuid.uuid4()
        return jobs.claim(QueueSelection(), 10, token, "host:1", alone=alone).jobs

    def settle(alone=False):
        verdicts = jobs.settle([(job, Succeeded("3")) for job in claim(alone)])
        assert {settled.write_status.value for settled in verdicts} == {"written"}

    job, _ = jobs.dispatch(add, [1, 2], dedup="k")
    assert job.run_at is not None
    assert jobs.dispatch(add, [1, 2], dedup="k").job == job
    settle()
    assert jobs.dispatch(add, [1, 2], dedup=Dedup("k", ttl=60)).added
    assert len(jobs.dispatch_many([add.spec(1, 2), add.spec(3, 4)])) == 2
    task.dispatch(5, 6)
    asyncio.run(adispatch(task))
    with transaction.atomic(using="other"):
        assert not jobs.dispatch(add, [1, 2], dedup="k").added
        jobs.dispatch_many([add.using(dedup="j").spec(1, 2)])
    claimed = claim()
    with transaction.atomic(using="other"):
        # For a running job, the count of suppressed duplicates is written after the commit.
        assert not jobs.dispatch(add, [1, 2], dedup="k").added
    [renewal] = jobs.renew_all([claimed[0].token]).values()
    assert renewal.renewed == {job.id for job in claimed}
    assert jobs.release(claimed[0].token, death="test") == {job.id for job in claimed}
    assert len(jobs.filter(args=[5, 6]).cancel().cancelled) == 1
    settle(alone=True)
    query_and_modify_jobs(jobs)


def query_and_modify_jobs(jobs):
    """Query and modify the jobs that main() created, as querysets and as instances."""
    from django_leasequeue import chain
    from django_leasequeue.models import Job, Queue, Schedule, Worker
    from tests.tasks import add

    rows = Job.objects.using("other")
    assert (rows.count(), rows.finished().count()) == (7, 7)
    assert sum(jobs.filter(task=add.name).wait(5).values()) == 7
    cancelled = jobs.filter(args=[5, 6])
    assert len(cancelled.finished().retry().retried) == 1
    assert len(cancelled.cancel().cancelled) == 1
    delayed, _ = jobs.dispatch(add, [1, 1], delay=600)
    assert delayed.why()[0].kind and jobs.why(delayed.pk)[0].kind
    assert len(jobs.filter(pk=delayed.pk).run_now().made_due) == 1
    assert delayed.cancel() and delayed.status == "cancelled"
    delayed.retry()
    assert delayed.status == "pending" and delayed.cancel()
    predecessors = jobs.filter(pk=delayed.pk)
    specs = chain(add.spec(1, 2), add.using(after=predecessors).spec(1, 2))
    _, (last, _) = jobs.dispatch_many(specs)
    single, _ = jobs.dispatch(add, [1, 2], after=predecessors)
    assert last.why()[0].data["job"] == single.why()[0].data["job"] == delayed.pk
    queues = Queue.objects.using("other")
    assert queues.pause("mail") and queues.resume("mail")
    assert list(Worker.objects.using("other").live()) == []
    assert Schedule.objects.using("other").all().pause() == 0


if __name__ == "__main__":
    django.setup()
    main(routed=os.environ["LEASEQUEUE_TEST_ROUTED"] == "1")
    connections.close_all()
    print("done")
