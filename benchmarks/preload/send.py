"""Sends jobs of the large project: `python -m benchmarks.preload.send COUNT`."""

import sys

import django

from benchmarks.preload.tasks import work

if __name__ == "__main__":
    django.setup()
    for number in range(int(sys.argv[1])):
        work.delay(number)
