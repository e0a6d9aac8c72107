"""Benchmark adapter for the Celery bridge with --prefetch, which tasks with acks_late allow."""

from dataclasses import replace

from benchmarks.peers.systems import celery, celery_bridge, leasequeue

SYSTEM = replace(
    celery_bridge.SYSTEM, configs={celery.CONFIG: leasequeue.runjobs("--prefetch")}
)
