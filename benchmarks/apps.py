"""The `benchmarks` app, which turns an optimization off for `benchmarks.optimizations`."""

import os

from django.apps import AppConfig


class BenchmarksConfig(AppConfig):
    name = "benchmarks"

    def ready(self) -> None:
        if function := os.environ.get("BENCHMARK_WITHOUT"):
            # A module-level import would add to the memory that other benchmarks measure.
            from unittest import mock

            mock.patch(f"django_leasequeue.{function}", lambda *args: None).start()
