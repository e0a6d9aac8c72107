"""A task for each way to declare a limit. They all take the limit from the settings."""

import json
import os
import time
from datetime import UTC, datetime

from django.conf import settings

from benchmarks.deploys.verdict import PERIOD_SECONDS, Run
from django_leasequeue import Concurrency, Rate, task

LIMIT = settings.LEASEQUEUE["QUEUES"]["deployed"]["CONCURRENCY"]


@task(takes_context=True, concurrency=Concurrency("deployed", LIMIT))
def with_key(context, directory: str, customer: int) -> None:
    _run(context, directory, "key")


@task(
    takes_context=True,
    concurrency=Concurrency("deployed and rated", LIMIT),
    rate=Rate("deployed rate", LIMIT, per=PERIOD_SECONDS),
)
def with_rate(context, directory: str, customer: int) -> None:
    _run(context, directory, "rate", seconds=PERIOD_SECONDS / 10)


@task(takes_context=True, queue="deployed", concurrency="customer:{customer}")
def in_limited_queue(context, directory: str, customer: int) -> None:
    _run(context, directory, "queue")


def _run(context, directory: str, kind: str, seconds: float = PERIOD_SECONDS) -> None:
    claimed, start = context._job.claimed_at.timestamp(), datetime.now(UTC).timestamp()
    time.sleep(seconds)
    run = Run(kind, LIMIT, os.getpid(), claimed, start, datetime.now(UTC).timestamp())
    with open(f"{directory}/deployed-runs", "ab", buffering=0) as file:
        file.write(json.dumps(run).encode() + b"\n")
