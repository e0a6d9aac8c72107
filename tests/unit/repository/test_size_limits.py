"""Check that the table in docs/reference/size_limits.md has the figures of the code."""

import re

from django_leasequeue import concurrency, dedup, typed_json
from django_leasequeue.conf.settings import SETTINGS
from django_leasequeue.jobs.errors import stored_logs
from django_leasequeue.jobs.steps import lookups
from django_leasequeue.tasks import (
    job_spec,
    meta,
    options,
    origins,
    recurrence,
    tracebacks,
)
from django_leasequeue.tasks.values import serialization
from django_leasequeue.utils import validation
from django_leasequeue.worker import context
from django_leasequeue.worker.run import log_capture
from django_leasequeue.worker.steps import errors
from tests.support import documents
from tests.support.processes import ROOT

ROWS = documents.table("what", (ROOT / "docs/reference/size_limits.md").read_text())
FIXED_LIMITS = {
    "the nesting of these values": [typed_json.MAX_NESTING_DEPTH],
    "an integer in these values": [serialization.MAX_INTEGER_DIGITS],
    "the nesting of `meta`": [meta.MAX_META_DEPTH],
    "a key in `meta`": [meta.MAX_META_KEY_BYTES],
    "an integer in `meta`": [meta.META_INTEGER_RANGE[-1].bit_length()],
    "a float in `meta`, before the point": [len(str(int(meta.META_FLOAT_LIMIT) - 1))],
    "a task's name": [options.MAX_TASK_NAME_LENGTH],
    "a queue's name": [validation.MAX_QUEUE_NAME_LENGTH],
    "a group's label": [job_spec.MAX_GROUP_LABEL_LENGTH],
    "a dedup id": [dedup.MAX_DEDUP_ID_LENGTH],
    "a concurrency, rate or share key": [concurrency.MAX_KEY_LENGTH],
    "a job's `concurrency`, and its `rate`": [concurrency.MAX_LIMITS_PER_OPTION],
    "a schedule's name": [recurrence.MAX_SCHEDULE_NAME_LENGTH],
    "a cron expression": [recurrence.MAX_EXPRESSION_LENGTH],
    "a step's name": [lookups.MAX_STEP_NAME_LENGTH],
    "the name of a loop, sleep or signal": [lookups.MAX_PREFIXED_NAME_LENGTH],
    "the text of `dispatched_by()`": [origins.MAX_DISPATCHED_BY_LENGTH],
    "the text of `context.progress()`": [context._MAX_PROGRESS_TEXT_BYTES],
    "an error's message": [*tracebacks.ERROR_MESSAGE_SIZE_LIMITS],
    "an error's traceback": [*tracebacks.TRACEBACK_SIZE_LIMITS],
    "the attributes of a step's error": [errors.MAX_ERROR_BYTES],
    "the message of a stored log record": [*log_capture.MESSAGE_SIZE_LIMITS],
    "an attempt's stored log": [log_capture.MAX_LOG_BYTES],
    "a job's stored logs": [stored_logs.MAX_LOG_BYTES_PER_JOB],
}


def find_numbers(text):
    return [int(number.replace(",", "")) for number in re.findall(r"(\d[\d,]*) ", text)]


def test_fixed_limits_are_those_of_the_code():
    assert {
        re.sub(r"\[(.*)\]\(.*\)", r"\1", what): find_numbers(f"{limit} {effect}")
        for what, limit, setting, effect in ROWS
        if not setting
    } == FIXED_LIMITS


def test_other_limits_are_the_defaults_of_their_settings():
    limits = [(name.strip("`"), limit) for _, limit, name, _ in ROWS if name]
    for name, limit in limits:
        assert find_numbers(limit) == [SETTINGS[name].default], name
    assert dict(limits).keys() >= {name for name in SETTINGS if name.endswith("_BYTES")}
