import json
import os
from urllib.parse import urlencode

from django.core.management import BaseCommand

from tests.functions import gate
from tests.functions.project.calls import call


class Command(BaseCommand):
    help = (
        "Calls functions, given as for `dispatch`, and sends their results to the test."
    )
    requires_system_checks = []

    def add_arguments(self, parser):
        parser.add_argument("calls", type=json.loads)

    def handle(self, calls, **options):
        for name, url in calls:
            # A fork gives each function a fresh command without loading Django again.
            if os.fork() == 0:
                os.setpgid(0, 0)
                query = urlencode({"result": json.dumps(call(name, url))})
                gate.wait(f"{url}/end?{query}")
                return
            os.wait()
