"""Tests for finding the place in the project's code in a stored traceback."""

import json
from datetime import UTC, datetime

import pytest

from django_leasequeue.exceptions import Retry
from django_leasequeue.jobs.errors.error_filter import StoredError
from django_leasequeue.jobs.errors.error_places import Place, find_place
from django_leasequeue.tasks.tracebacks import CONTEXT_SEPARATOR, describe_error
from tests.support.errors import TASK, build_traceback

PACKAGES = "/srv/venv/lib/python3.13/site-packages"
RUNNER = (f"{PACKAGES}/django_leasequeue/worker/run/runner.py", 90, "run")
SECRET = build_traceback(("/srv/secret.py", 1, "secret"))
QUOTED = f"The server said:\n{SECRET}{CONTEXT_SEPARATOR}{SECRET}"


def place_of(*frames, task=TASK):
    return find_place(task, "builtins.KeyError", "'currency'", build_traceback(*frames))


def raise_and_store(function):
    try:
        function()
    except BaseException as error:
        entry = describe_error(error, attempt=1, worker="w", at=datetime.now(UTC))
        return StoredError.from_entry(f"{__name__}.task", entry)


def look_up(message="currency"):
    raise KeyError(message)


def test_innermost_frame_of_the_project_is_the_place():
    place = place_of(
        RUNNER,
        ("/srv/shop/tasks.py", 7, "charge"),
        ("/srv/billing/api/client.py", 31, "post"),
        ("/srv/billing/api/client.py", 31, "<listcomp>"),
        (f"{PACKAGES}/requests/api.py", 5, "post"),
        ("/usr/lib/python3/dist-packages/yaml.py", 5, "load"),
        ("/srv/.python/lib/python3.13/json/decoder.py", 9, "decode"),
        ("<frozen os>", 1, "__getitem__"),
    )
    assert place == Place("billing/api/client.py", "post", 31)


def test_real_traceback():
    error = raise_and_store(lambda: json.loads("{"))
    assert error.place[:2] == (
        "tests/unit/jobs/errors/test_error_places.py",
        "<lambda>",
    )


@pytest.mark.parametrize("task", [TASK, "charge cards"])
@pytest.mark.parametrize("file", ["shop/prices.py", "helpers.py"])
def test_cause_survives_a_deploy(task, file):
    def cause(root, line):
        frames = [(f"{root}/shop/tasks.py", line, "f"), (f"{root}/{file}", line, "g")]
        error = StoredError(
            task, "builtins.KeyError", "", build_traceback(*frames), None
        )
        assert error.place == Place(file, "g", line)
        return error.cause_id

    assert cause("/srv/releases/20490701", 3) == cause("/opt/app-9f3e", 40)


def test_files_of_the_same_name_are_different_places():
    first, second = (
        place_of(("/srv/shop/tasks.py", 1, "f"), (f"/srv/{app}/v1/utils.py", 1, "g"))
        for app in ("shop", "billing")
    )
    assert first != second


def test_installed_project():
    task, helper = (f"{PACKAGES}/shop/{name}.py" for name in ("tasks", "prices"))
    library = (f"{PACKAGES}/requests/api.py", 5, "post")
    middleware = ("/srv/site/middleware.py", 2, "call")
    frames = [RUNNER, (task, 7, "charge"), (helper, 3, "total"), library]
    assert place_of(RUNNER, middleware, *frames) == Place("shop/prices.py", "total", 3)
    assert place_of(RUNNER, library, task="other").file == "requests/api.py"


def test_task_that_is_named_after_a_library():
    frames = [
        ("/srv/shop/tasks.py", 7, "sync"),
        (f"{PACKAGES}/stripe/api.py", 5, "get"),
    ]
    assert place_of(RUNNER, *frames, task="stripe.sync").function == "sync"


@pytest.mark.parametrize("checkout", ["/src", "/home/ann/django_leasequeue", PACKAGES])
@pytest.mark.parametrize("file", ["jobs/wait.py", "steps/run/runner.py"])
def test_this_package_is_skipped_but_not_a_project_in_a_directory_of_its_name(
    checkout, file
):
    own = (f"{checkout}/django_leasequeue/{file}", 1, "wait")
    task = ("/home/ann/django_leasequeue/site/shop/tasks.py", 7, "charge")
    # The traceback of a timeout begins at the task.
    for frames in ([own, task, own], [task, own], [task]):
        assert place_of(*frames) == Place("shop/tasks.py", "charge", 7)


def test_windows_paths():
    place = place_of(
        (r"C:\site\shop\tasks.py", 7, "charge"),
        (r"C:\Python313\Lib\json\decoder.py", 9, "decode"),
        (r"C:\site\venv\Lib\site-packages\yaml.py", 9, "load"),
    )
    assert place == Place("shop/tasks.py", "charge", 7)


@pytest.mark.parametrize("text", ["", "nonsense", build_traceback(RUNNER)])
def test_no_place(text):
    assert find_place(TASK, "builtins.KeyError", "", text) is None


@pytest.mark.parametrize("length", [0, 10, 5_000])
def test_explicit_cause_is_followed(length):
    def wrap():
        try:
            look_up("x" * length)
        except KeyError as error:
            raise RuntimeError("y" * length) from error

    assert raise_and_store(wrap).place.function == "look_up"


@pytest.mark.parametrize("message", [(), ("currency",)])
def test_error_in_a_handler_is_its_own_cause(message):
    def handle():
        try:
            look_up()
        except KeyError:
            raise KeyError(*message)  # noqa: B904

    assert raise_and_store(handle).place.function == "handle"


@pytest.mark.parametrize("message", [(), ("currency",), (QUOTED,)])
def test_retry_has_the_class_that_it_was_raised_from(message):
    def class_of(is_chained):
        def retry():
            try:
                raise OSError(*message)
            except OSError as error:
                if is_chained:
                    raise Retry from error
                raise Retry  # noqa: B904

        return raise_and_store(retry).exception_class

    assert class_of(is_chained=True) == "builtins.OSError"
    assert class_of(is_chained=False) == "django_leasequeue.exceptions.Retry"


def test_exception_group_has_the_place_of_its_first_member():
    def gather():
        try:
            look_up()
        except KeyError as error:
            members = [ExceptionGroup("inner", [error]), ValueError()]
        raise ExceptionGroup("outer", members)

    assert raise_and_store(gather).place.function == "look_up"


@pytest.mark.parametrize("where", ["message", "note", "cause", "member"])
def test_quoted_traceback_is_ignored(where):
    """Otherwise a part of a message would be shown to users who may not see it."""

    def report():
        try:
            raise RuntimeError(QUOTED)
        except RuntimeError as error:
            if where == "message":
                raise
            if where == "cause":
                raise ValueError from error
            if where == "member":
                raise ExceptionGroup("all", [error]) from None
        noted = ValueError()
        noted.add_note(QUOTED)
        raise noted

    assert raise_and_store(report).place.function == "report"


def test_quoted_traceback_is_ignored_in_a_message_of_an_earlier_release():
    frame = ("/srv/shop/tasks.py", 7, "charge")
    text = build_traceback(frame, last_line=f"builtins.OSError: {QUOTED}")
    assert find_place(TASK, "builtins.OSError", QUOTED, text).function == "charge"


def test_traceback_whose_middle_was_cut():
    def recurse(depth):
        return alternate(depth - 1) if depth else look_up()

    def alternate(depth):
        return recurse(depth)

    def fail_in_handlers(count):
        try:
            recurse(30)
        finally:
            if count:
                fail_in_handlers(count - 1)

    error = raise_and_store(lambda: fail_in_handlers(6))
    assert "characters cut" in error.traceback
    assert error.place.function == "look_up"
