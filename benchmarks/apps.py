"""The `benchmarks` app, which turns an optimization off for `benchmarks.optimizations`."""

import os
from pkgutil import resolve_name

from django.apps import AppConfig


class BenchmarksConfig(AppConfig):
    name = "benchmarks"

    def ready(self) -> None:
        """Empty the functions and lists that BENCHMARK_WITHOUT names, separated by commas."""
        for name in filter(None, os.environ.get("BENCHMARK_WITHOUT", "").split(",")):
            # A module-level import would add to the memory that other benchmarks measure.
            from unittest import mock

            path = f"django_leasequeue.{name}"
            is_list = isinstance(resolve_name(path), list)
            mock.patch(path, [] if is_list else lambda *args: None).start()
