"""Tests for the hints that the options and task methods of other queues get."""

import copy
import re
from datetime import timedelta

import pytest
from django.utils import timezone

from django_leasequeue import task
from django_leasequeue.models import Job
from django_leasequeue.tasks import hints
from django_leasequeue.tasks.job_spec import DISPATCH_OPTION_NAMES
from tests.tasks import fail as a_task

# Maps a word that the hint must contain to the options that should get it.
OPTIONS_BY_HINT = {
    "'max_attempts'": "max_retries retries retry retry_kwargs autoretry_for ack_failure",
    "'retry_on'": "autoretry_for retry_when",
    "'discard_on'": "dont_autoretry_for throws",
    "'backoff'": "default_retry_delay retry_delay retry_backoff retry_backoff_max "
    "retry_jitter min_backoff max_backoff retry",
    "'timeout'": "time_limit soft_time_limit job_timeout",
    "'expires'": "ttl max_age",
    "'delay'": "countdown",
    "'run_at'": "eta",
    "'takes_context'": "bind context",
    "'queue'": "queue_name routing_key cluster",
    "'retention'": "ignore_result result_ttl failure_ttl save store_results",
    "'max_recoveries'": "acks_late reject_on_worker_lost",
    "'dedup'": "task_id job_id id unique remove_existing_tasks",
    "'on_failure'": "link_error on_retry_exhausted hook",
    "'rate'": "rate_limit",
    "'after'": "depends_on link",
    "'meta'": "headers description verbose_name creator",
    "'priority'": "at_front",
    "'schedule'": "repeat repeat_until run_every",
    "'eager'": "sync",
    "MIDDLEWARE": "base",
    "JSON": "serializer",
}
ATTRIBUTES_BY_HINT = {
    " dispatch()": "delay delay_on_commit enqueue send",
    "adispatch()": "adelay aenqueue",
    "using(delay=60": "apply_async apply_async_on_commit schedule send_with_options",
    "spec()": "s si signature message",
    "dispatch_many(": "map starmap chunks",
    "Call the task": "apply run call_local fn now",
    "Retry(": "retry",
    "takes_context": "request update_state",
    "cancel()": "revoke",
    "options.max_attempts": "max_retries retries",
    "options.queue": "queue queue_name",
}


def get_hint(call, **options):
    with pytest.raises(TypeError) as caught:
        call(**options)
    return str(caught.value).partition(". ")[2]


def dispatch(**options):
    Job.objects.dispatch(a_task, **options)


@pytest.mark.parametrize(
    "call", [task, a_task.using, dispatch], ids=["task", "using", "dispatch"]
)
def test_option_of_another_queue_names_its_equivalent(call):
    for word, options in OPTIONS_BY_HINT.items():
        for option in options.split():
            assert word in get_hint(call, **{option: 1}), option


def test_hint_says_where_the_option_belongs():
    assert get_hint(a_task.using, countdown=3) == "Did you mean 'delay'?"
    assert get_hint(task, eta=3) == "Pass 'run_at' to the task's using()."
    assert get_hint(a_task.using, retry_on=()) == "Pass 'retry_on' to @task."
    assert get_hint(dispatch, database="") == "Pass 'database' to the task's using()."
    assert get_hint(task, max_retries=3).endswith("It includes the first run.")
    assert get_hint(task, colour=3).startswith("Valid choices are aliases, ")


@pytest.mark.parametrize(
    "call",
    [lambda **options: task(**options)(lambda: None), a_task.using, dispatch],
    ids=["task", "using", "dispatch"],
)
def test_time_given_as_a_schedule_suggests_a_delay(call):
    """django-background-tasks takes each of these values, and runs the job once."""
    for value in [0, 60, timedelta(minutes=1), timezone.now(), {"run_at": 60}]:
        with pytest.raises(TypeError, match=r"repeats the task.*'delay' or 'run_at'"):
            call(schedule=value)


@pytest.mark.parametrize("value", ["0 3 * * *", ["0 3 * * *"]])
def test_cron_expression_given_as_a_schedule_suggests_no_delay(value):
    with pytest.raises(TypeError, match="must be cron") as caught:
        task(name="report", schedule=value)(lambda: None)
    assert "delay" not in str(caught.value)


def test_tables_name_real_options_and_hide_none():
    ours = hints.TASK_OPTION_NAMES | DISPATCH_OPTION_NAMES
    assert {option for option, _ in hints._EQUIVALENT_OPTIONS.values()} <= ours
    assert ours.isdisjoint(hints._EQUIVALENT_OPTIONS | hints._OTHER_OPTION_HINTS)


@pytest.mark.parametrize("subject", [a_task, a_task.using(delay=1)], ids=repr)
def test_attribute_of_another_queue_names_its_equivalent(subject):
    for words, names in ATTRIBUTES_BY_HINT.items():
        for name in names.split():
            with pytest.raises(AttributeError, match=f"'{name}'.*{re.escape(words)}"):
                getattr(subject, name)
    with pytest.raises(AttributeError, match=r"no attribute 'anything'\.$"):
        _ = subject.anything
    assert repr(copy.deepcopy(subject)) == repr(subject)
