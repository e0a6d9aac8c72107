"""Prune jobs and pause in the middle of a batch. tests/crash/test_prune.py runs this script.

The script takes the pruning lease as a worker does. When the second batch is deleted
but not yet committed, it prints "deleted" and waits for a line on stdin.
"""

import sys

import django


def main():
    from django_leasequeue.db.queries import deletes
    from django_leasequeue.jobs.actions import remove
    from django_leasequeue.models import Job
    from django_leasequeue.worker.chores.pruner import Pruner

    remove.PRUNE_BATCH_SIZE = 5
    delete, calls = deletes.delete_rows, []

    def delete_and_pause(rows):
        deleted = delete(rows)
        if rows.model is not Job:
            return deleted
        calls.append(deleted)
        if len(calls) == 2:
            print("deleted", flush=True)
            sys.stdin.readline()
        return deleted

    deletes.delete_rows = delete_and_pause
    Pruner("default", "host:0")._prune_if_due()


if __name__ == "__main__":
    django.setup()
    main()
