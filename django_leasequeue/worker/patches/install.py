"""Install the patches that a worker needs."""

from collections.abc import Iterator
from contextlib import contextmanager

from django_leasequeue.worker.connections.job_connections import (
    borrow_thread_connections,
)
from django_leasequeue.worker.patches import event_loops, pools, programs, scope


@contextmanager
def install_patches() -> Iterator[None]:
    """Patch the process for the duration of the block. Blocks may nest or overlap."""
    with scope.keep_patches():
        programs.install()
        event_loops.install()
        pools.install()
        yield


@contextmanager
def install_patches_for_test() -> Iterator[None]:
    """Patch the process for jobs that run in the caller's thread, and can't be interrupted."""
    with scope.keep_patches(), borrow_thread_connections():
        event_loops.install()
        yield
