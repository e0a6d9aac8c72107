"""Hide the arguments that a call replaces with `argsrepr` or `kwargsrepr`.

The job holds them only in its serialized body, which is never displayed.
"""

from string import Formatter
from typing import Any

from celery import signals
from celery.utils.saferepr import saferepr

from django_leasequeue import Dedup
from django_leasequeue.contrib.celery import registration
from django_leasequeue.contrib.celery.conf import get_app
from django_leasequeue.contrib.celery.messages import (
    BODY_KEYWORD,
    JobFields,
    TaskMessage,
)

# The message's property that names the headers that the caller has set.
OWN_REPRS_PROPERTY = "leasequeue_own_reprs"


def note_own_reprs(body: Any, headers: Any, properties: Any, **kwargs: Any) -> None:
    """Note the headers that aren't Celery's own, which only the original arguments tell."""
    if "argsrepr" not in headers:
        return  # The message has version 1 of the protocol.
    amqp = get_app().amqp
    defaults = {
        "argsrepr": saferepr(body[0], amqp.argsrepr_maxsize),
        "kwargsrepr": saferepr(body[1], amqp.kwargsrepr_maxsize),
    }
    if own := [name for name, text in defaults.items() if headers[name] != text]:
        properties[OWN_REPRS_PROPERTY] = " ".join(own)


def inherit_own_reprs(retry: TaskMessage, message: TaskMessage) -> None:
    """Give a retry the `argsrepr` and `kwargsrepr` of its call, which Celery drops."""
    if own := message.properties.get(OWN_REPRS_PROPERTY):
        retry.properties[OWN_REPRS_PROPERTY] = own
        retry.headers.update({name: message.headers[name] for name in own.split()})


def to_hidden_job(message: TaskMessage, celery_task: Any) -> JobFields:
    """Return the fields of a job without the hidden arguments, except those in its keys."""
    own = message.properties[OWN_REPRS_PROPERTY].split()
    kept = _get_placeholders(registration.get_own_options(celery_task))
    args, kwargs, meta = message.to_serialized_job(in_full=bool(kept))
    if "argsrepr" in own:
        parameters = registration.get_parameter_names(celery_task) if kept else []
        positions = {index for index, name in enumerate(parameters) if name in kept}
        args = [
            value if index in positions else "[hidden]"
            for index, value in enumerate(args)
        ]
    if "kwargsrepr" in own:
        kwargs |= dict.fromkeys(kwargs.keys() - kept - {BODY_KEYWORD}, "[hidden]")
    return JobFields(args, kwargs, meta)


def _get_placeholders(options: dict[str, Any]) -> set[str]:
    keys = [
        item.id if isinstance(item, Dedup) else getattr(item, "key", item)
        for name in ("dedup", "concurrency", "rate", "share")
        for item in registration.as_list(options.get(name))
        if not callable(item)
    ]
    return {name for key in keys for _, name, _, _ in Formatter().parse(key) if name}


signals.before_task_publish.connect(note_own_reprs)
