"""A task whose classes change with LEASEQUEUE_TEST_DEPLOY, for both versions of the package."""

import os
from collections import namedtuple
from datetime import timedelta
from enum import Enum, Flag

from django_leasequeue import every, task
from django_leasequeue.models import Schedule
from tests.released.tasks import note

IS_DEPLOYED = "LEASEQUEUE_TEST_DEPLOY" in os.environ
Action = Enum("Action", "ARCHIVE DELETE" if IS_DEPLOYED else "WARN ARCHIVE DELETE")
Access = Flag("Access", "OWN READ WRITE" if IS_DEPLOYED else "READ WRITE OWN")
Transfer = namedtuple("Transfer", "payee payer" if IS_DEPLOYED else "payer payee")


@task(
    dedup=lambda path, action, **_: f"{action}",
    concurrency=lambda path, action, **_: action.name,
)
def close(path, action: Action, access: Access, transfer: Transfer):
    names = "+".join(sorted(member.name for member in access))
    note(path, f"{action.name} {names} {transfer.payer}")


KWARGS = {
    "access": Access.READ | Access.WRITE,
    "transfer": Transfer(payer="ann", payee="bob"),
}


def dispatch(path):
    return close.dispatch(path, Action.ARCHIVE, **KWARGS)


def put(path):
    Schedule.objects.put("s", close, every(hours=1), [path, Action.ARCHIVE], KWARGS)


def make_due():
    # Each call gives another tick, since a schedule has only one job for each.
    past = Schedule.objects.get(name="s").created_at - timedelta(minutes=70)
    Schedule.objects.filter(name="s").update(
        created_at=past, since=past, next_tick=past, last_tick=None
    )
