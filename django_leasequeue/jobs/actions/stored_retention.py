"""Store the `retention` options of tasks, so that they outlive the tasks' code.

A process may prune the jobs of a task that it doesn't know, after a rename or a rollback.
Each task that has the option therefore has a Duty row, which no worker ever acquires.
"""

from __future__ import annotations

import hashlib
import json
from dataclasses import asdict
from typing import TYPE_CHECKING

from django.apps import apps
from django.db.models import QuerySet

from django_leasequeue import db
from django_leasequeue.conf import conf
from django_leasequeue.conf.settings import RetentionRule, RetentionRules
from django_leasequeue.exceptions import UnknownTask
from django_leasequeue.states import Status
from django_leasequeue.tasks import registry

if TYPE_CHECKING:
    from django_leasequeue.models import Duty

_PREFIX = "retention:"


def store_retention(using: str) -> None:
    """Store the option of each registered task. Write nothing if none has changed."""
    rows, now = _get_rows(using), db.DatabaseNow()
    stored = dict(rows.filter(name__startswith=_PREFIX).values_list("name", "holder"))
    new = []
    for task in registry.get_names_and_aliases():
        name, rules = _get_row_name(task), registry.get(task).retention
        text = json.dumps({status: asdict(rule) for status, rule in rules.items()})
        if rules and name not in stored:
            new.append(rows.model(name=name, holder=text, held_until=now, due_at=now))
        elif stored.get(name, text) != text:
            rows.filter(name=name).update(holder=text)
    # Another worker may be adding the same rows.
    rows.bulk_create(new, ignore_conflicts=True)


def get_retention(using: str, task: str, queue: str) -> RetentionRules:
    """Return the rules for a task's jobs in a queue, even if the task isn't registered."""
    try:
        return registry.get_retention(task, queue)
    except UnknownTask:
        row = _get_rows(using).filter(name=_get_row_name(task)).first()
    stored = json.loads(row.holder) if row else {}
    return conf.retention(queue) | {
        Status(status): RetentionRule(**rule) for status, rule in stored.items()
    }


def _get_row_name(task: str) -> str:
    return _PREFIX + hashlib.sha256(task.encode()).hexdigest()[:32]


def _get_rows(using: str) -> QuerySet[Duty]:
    return QuerySet(apps.get_model("leasequeue", "Duty"), using=using)
