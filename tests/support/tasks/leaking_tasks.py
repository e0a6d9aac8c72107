"""Test tasks that use up their process's file descriptors, or need some."""

import contextlib
import os
import resource

from django_leasequeue import task

SETTINGS = {"TASK_MODULES": [__name__]}


@task
def leak(spare):
    """Leave only `spare` descriptors free."""
    resource.setrlimit(resource.RLIMIT_NOFILE, (128, 128))
    descriptors = []
    with contextlib.suppress(OSError):
        while True:
            descriptors.append(os.open(os.devnull, os.O_RDONLY))
    for descriptor in descriptors[:spare]:
        os.close(descriptor)


@task
def open_many_files():
    with contextlib.ExitStack() as stack:
        for _ in range(30):
            stack.enter_context(open(os.devnull))
