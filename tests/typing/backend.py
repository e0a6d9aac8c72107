"""Type checks for django.tasks tasks that use this package's backend."""

# pyright: reportUnnecessaryTypeIgnoreComment=true

from typing import Any, assert_type

from django.tasks import Task as DjangoTask
from django.tasks import TaskContext
from django.tasks import task as django_task

from django_leasequeue.backend import LeaseTask
from django_leasequeue.backend.typed import task
from django_leasequeue.managers import Dispatch
from django_leasequeue.models import Job


@django_task(queue_name="mail")
def standard_task(order_id: int) -> str:
    return ""


@task(queue_name="mail", max_attempts=5, timeout=60)
def backend_task(order_id: int) -> str:
    return ""


@task(takes_context=True)
def context_task(context: TaskContext[Any, Any], order_id: int) -> str:
    return ""


def check_methods() -> None:
    assert_type(standard_task.using(priority=5).enqueue(7).return_value, str)
    assert_type(backend_task.enqueue(7).return_value, str)
    later = backend_task.using(dedup="x", meta={"by": "ann"}, priority=5)
    exact: LeaseTask[[int], str] = later
    assert_type(exact.enqueue(7).return_value, str)
    assert_type(context_task.enqueue(7).return_value, str)
    assert_type(Job.objects.dispatch(standard_task, [7]), Dispatch)
    assert_type(Job.objects.dispatch(backend_task, [7]), Dispatch)
    either: DjangoTask[[int], str] = backend_task
    print(either)


async def check_async_api() -> None:
    assert_type((await backend_task.aenqueue(7)).return_value, str)


def check_rejected_calls(context: TaskContext[Any, Any]) -> None:
    backend_task.enqueue("7")  # type: ignore[arg-type]
    backend_task.using(dedup="x").enqueue("7")  # type: ignore[arg-type]
    backend_task.using(dedupe="x")  # type: ignore[call-arg]
    context_task.enqueue(context, 7)  # type: ignore[call-arg, arg-type]
    task(max_attemps=5)  # type: ignore[call-overload]
