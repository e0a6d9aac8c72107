"""Claim jobs from SQLite databases until none is left. test_sqlite.py runs this script.

Each request on stdin is a line of JSON: {"file": ..., "mode": ..., "out": ...}. The
script prints "ready" and waits for "go", claims once, prints "begun" and waits for "go"
again, then drains the queue and prints "done". `mode` is Django's transaction_mode, and
`out` is a file to which the id of each claimed job is appended.
"""

import json
import os
import sys
import time
import uuid

import django
from django.db import connections

# A delay between a claim's first read and its UPDATE, which gives other processes time
# to race with it.
RACE_WINDOW_SECONDS = 0.002


def main():
    from django_leasequeue import db

    original = db.poll_lanes

    def delayed(*args):
        result = original(*args)
        time.sleep(RACE_WINDOW_SECONDS)
        return result

    db.poll_lanes = delayed
    for line in sys.stdin:
        request = json.loads(line)
        use_database(request["file"], request["mode"])
        report_and_wait("ready")
        out = os.open(request["out"], os.O_WRONLY | os.O_APPEND | os.O_CREAT)
        claim_and_settle(out)
        report_and_wait("begun")
        while has_pending_jobs():
            claim_and_settle(out)
        os.close(out)
        connections.close_all()
        report("done")


def use_database(file, mode):
    settings = connections["default"].settings_dict
    settings["NAME"] = file
    # Turn off fsync for speed, since the test doesn't need durability.
    settings["OPTIONS"] = {
        "transaction_mode": mode,
        "timeout": 60,
        "init_command": "PRAGMA synchronous=OFF",
    }


def has_pending_jobs():
    from django_leasequeue.models import Job

    return Job.objects.pending().exists()


def claim_and_settle(out):
    from django_leasequeue.models import Job
    from django_leasequeue.outcomes import Succeeded
    from django_leasequeue.tasks.queue_selection import QueueSelection

    jobs = Job.objects
    claimed = jobs.claim(
        QueueSelection(), 3, uuid.uuid4(), f"claiming:{os.getpid()}"
    ).jobs
    for job in claimed:
        os.write(out, f"{job.id}\n".encode())
    settled = jobs.settle([(job, Succeeded()) for job in claimed])
    assert {result.write_status.value for result in settled} <= {"written"}


def report_and_wait(message):
    report(message)
    assert sys.stdin.readline() == "go\n"


def report(message):
    print(message, flush=True)


if __name__ == "__main__":
    django.setup()
    main()
