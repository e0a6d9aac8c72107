"""Let the test advance the worker's clock, so that time limits expire by handshake."""

import gc
import os

from django.apps import AppConfig

from django_leasequeue import clock


class ProjectConfig(AppConfig):
    name = "tests.functions.project"

    def ready(self):
        from django_leasequeue.worker.interruption import timeout

        gc.freeze()
        gc.enable()
        if os.path.exists("clock"):
            # The file's size is the offset in seconds, since a size changes atomically.
            real_now = clock.now
            clock.now = lambda: real_now() + os.path.getsize("clock")
            timeout._MAX_SLEEP_SECONDS = 0.1
