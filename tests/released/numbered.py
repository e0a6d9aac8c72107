"""A task whose classes change with LEASEQUEUE_TEST_DEPLOY, for both versions of the package."""

import os
from collections import namedtuple
from enum import Enum, Flag

from django_leasequeue import task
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


def dispatch(path):
    transfer = Transfer(payer="ann", payee="bob")
    access = Access.READ | Access.WRITE
    return close.dispatch(path, Action.ARCHIVE, access=access, transfer=transfer)
