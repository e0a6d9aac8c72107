"""The queue's own task."""

from django_leasequeue import task
from tests.functions.project.calls import call


@task
def run(name, url):
    return call(name, url)
