"""Celery tasks that log their runs, and breakpoints at which a test can hold their worker.

A canvas has a name, which is unique to a test's case. These breakpoints exist for it:

- "body": in the canvas's first task, its *head*.
- "postrun": after the head has returned or raised, and Celery has handled the outcome.
- "publish": before a worker first sends a follower.
- "insert": after a worker's first INSERT of a job of the canvas.
- "precommit" and "commit": before and after the commit of that INSERT.

The breakpoints use Celery's signals and Django's connection, and no name of the bridge.
"""

import os
import re
import threading
from pathlib import Path

from celery import group, signals
from django.db import connections
from django.db.backends.signals import connection_created
from django.db.utils import DatabaseErrorWrapper

from django_leasequeue.worker.supervisor import child_pool
from tests.celery.shop.celery import app
from tests.tasks import _append, announce_then_wait

# This environment variable holds the path of the test's Announcement.
PATH_VARIABLE = "LEASEQUEUE_TEST_BREAKPOINTS"
FOLLOWER_QUEUE = "followers"
SETTINGS = {"CELERY_IMPORTS": [__name__]}
_JOB_INSERT = re.compile(r"INSERT\b[^(]*\bleasequeue_job\b")
_thread = threading.local()
_convert_error = DatabaseErrorWrapper.__exit__


def get_file(suffix):
    return Path(f"{os.environ[PATH_VARIABLE]}.{suffix}")


def set_breakpoint(point, name):
    get_file(f"{point}.{name}").touch()


def _reach(point, name):
    """If the breakpoint is set, clear it, wait for the test, and return True."""
    try:
        get_file(f"{point}.{name}").unlink()
    except FileNotFoundError:
        return False
    announce_then_wait(os.environ[PATH_VARIABLE], point)
    return True


# Celery sends an errback as a task only if the errback takes a single argument.
@app.task(shared=False)
def follow(label):
    _append(get_file("runs"), label)


def follower(name, role):
    return follow.si(f"{name}/{role}").set(queue=FOLLOWER_QUEUE)


def _run_head(self, label, ending):
    name, _ = label.split("/")
    _append(get_file("runs"), label)
    _reach("body", name)
    _thread.canvas_name = name
    if ending == "raise":
        raise ValueError(label)
    if ending == "retry":
        args = f"{name}/retry", "return"
        raise self.retry(args, countdown=0, queue=FOLLOWER_QUEUE)
    if ending == "replace":
        raise self.replace(follower(name, "a"))
    if ending == "replace_with_group":
        raise self.replace(group(follower(name, "a"), follower(name, "b")))


head = app.task(_run_head, name="faults.head", shared=False, bind=True)
late_head = app.task(
    _run_head, name="faults.late_head", shared=False, bind=True, acks_late=True
)


def _after_run(task, args, **kwargs):
    if task.name in (head.name, late_head.name):
        _reach("postrun", args[0].split("/")[0])


def _before_publish(sender, body, **kwargs):
    if sender == follow.name:
        [label], *_ = body
        _reach("publish", label.split("/")[0])


def _log_database_error(self, error_class, *args):
    if error_class is not None and hasattr(_thread, "canvas_name"):
        _append(get_file("errors"), _thread.canvas_name)
    return _convert_error(self, error_class, *args)


class _InsertWatcher:
    """The breakpoints "insert", "precommit" and "commit" of one connection."""

    def __init__(self, connection):
        self.connection = connection
        self.names = set()
        self.real_commit, connection.commit = connection.commit, self.commit
        self.real_rollback, connection.rollback = connection.rollback, self.rollback

    def __call__(self, execute, sql, params, many, context):
        result = execute(sql, params, many, context)
        if _JOB_INSERT.search(str(sql)):
            values = [getattr(value, "obj", value) for value in params or ()]
            self.names.update(re.findall(r"(\w+-\w+-\d+)/", f"{sql} {values}"))
            for name in self.names:
                _reach("insert", name)
            if self.connection.get_autocommit():
                self.after_commit()
        return result

    def commit(self):
        for name in self.names:
            _reach("precommit", name)
        self.real_commit()
        self.after_commit()

    def rollback(self):
        self.names.clear()
        self.real_rollback()

    def after_commit(self):
        while self.names:
            if _reach("commit", self.names.pop()):
                # If the test has cut the connection, the caller gets the driver's error
                # for a commit that succeeded, as it does when the reply is lost.
                with self.connection.wrap_database_errors:
                    self.connection.connection.cursor().execute("SELECT 1")


def _watch_inserts(connection, **kwargs):
    if "commit" not in vars(connection):
        # Django's execute_wrapper() removes the last wrapper when its block ends.
        connection.execute_wrappers.insert(0, _InsertWatcher(connection))


# The test's own process imports this module before it sets the variable.
if PATH_VARIABLE in os.environ:
    signals.before_task_publish.connect(_before_publish)
    signals.task_postrun.connect(_after_run)
    connection_created.connect(_watch_inserts)
    _watch_inserts(connections["default"])
    DatabaseErrorWrapper.__exit__ = _log_database_error
    # The delay would double with each of a test's kills.
    child_pool._MAX_RESTART_DELAY_SECONDS = 0
