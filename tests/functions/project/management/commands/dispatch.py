import json
import math

from django.conf import settings
from django.core.management import BaseCommand

from tests.functions.project import tasks


class Command(BaseCommand):
    help = "Dispatches a job for each pair of a function's name and a URL."
    requires_system_checks = []

    def add_arguments(self, parser):
        parser.add_argument("calls", type=json.loads)
        parser.add_argument("limit", type=json.loads)

    def handle(self, calls, limit, **options):
        for arguments in calls:
            if "CELERY_APP" in settings.LEASEQUEUE:
                from tests.functions.project import bridge

                bridge.run.apply_async(arguments, time_limit=limit)
            else:
                tasks.run.using(timeout=limit or math.inf).dispatch(*arguments)
