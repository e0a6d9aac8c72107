"""A process that runs only a scheduler, until its standard input is closed."""

import sys

import django


def main():
    """Start a scheduler, print "ticking", and stop when stdin is closed."""
    django.setup()
    from django_leasequeue.tasks import registry
    from django_leasequeue.worker.chores.scheduler import Scheduler

    registry.autodiscover()
    ticker = Scheduler("default")
    ticker.start()
    print("ticking", flush=True)
    sys.stdin.read()
    ticker.close(60)


if __name__ == "__main__":
    main()
