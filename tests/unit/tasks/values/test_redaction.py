"""Tests for the `redact` option, which hides sensitive arguments and results of a job."""

import inspect
import json
import logging
import tracemalloc
from base64 import b64encode, urlsafe_b64encode
from datetime import UTC, datetime
from urllib.parse import quote, quote_plus

import pytest
from django.utils.encoding import iri_to_uri
from django.utils.html import escape

from django_leasequeue.tasks import registry
from django_leasequeue.tasks.values.redaction import (
    REDACT_ALL,
    REDACTED_PLACEHOLDER,
    Redaction,
    Secrets,
    get_arguments_by_name,
    normalize_redact_option,
)
from django_leasequeue.worker.reporting import log
from tests.support.job_rows import temporary_task
from tests.support.task_runs import make_claimed_job, make_context, registered_task, run


def send(user, password, *rest, note=None, **options):
    pass


def build_redaction(redact, function=send):
    signature = inspect.signature(function)
    return Redaction(normalize_redact_option("shop.send", redact, signature), signature)


# --- The option


@pytest.mark.parametrize(
    "redact, kept",
    [
        (None, None),
        ([], None),
        ("password", ("password",)),
        (["user", "return"], ("user", "return")),
        (["anything"], ("anything",)),  # Accepted by **options.
        (max, max),
    ],
)
def test_valid_redact_values(redact, kept):
    assert normalize_redact_option("shop.send", redact, inspect.signature(send)) == kept


@pytest.mark.parametrize(
    "redact, kind, why",
    [
        (
            ["b", "c"],
            ValueError,
            "names 'c', which is not one of its parameters: a, b",
        ),
        ("context", ValueError, "not one of its parameters"),
        (7, TypeError, "not 7"),
        ([7], TypeError, "names of parameters"),
        ({"a": 1}, TypeError, "names of parameters"),
        (b"a", TypeError, "names of parameters"),
        (lambda value: value, TypeError, "the name and the value"),
    ],
)
def test_invalid_redact_is_rejected_by_the_decorator(redact, kind, why):
    def work(context, a, b):
        pass

    with (
        pytest.raises(kind, match=why),
        temporary_task(work, takes_context=True, redact=redact),
    ):
        pass


# --- What is hidden


def test_arguments_are_redacted_by_name():
    """Positional and keyword arguments match. `*args` and `**kwargs` match by their names."""
    rule = build_redaction(["password", "rest", "token"])
    row = {
        "args": ["ann", "hunter2", "b", "c"],
        "kwargs": {"note": "n", "token": "t", "other": 1},
        "next_args": ["ann", "hunter3"],
        "next_kwargs": None,
        "result": 3,
        "queue": "mail",
    }
    assert rule.redact_columns(row) == {
        "args": [
            "ann",
            REDACTED_PLACEHOLDER,
            REDACTED_PLACEHOLDER,
            REDACTED_PLACEHOLDER,
        ],
        "kwargs": {"note": "n", "token": REDACTED_PLACEHOLDER, "other": 1},
        "next_args": ["ann", REDACTED_PLACEHOLDER],
        "next_kwargs": None,
        "result": 3,
        "queue": "mail",
    }
    rest = build_redaction(["options"]).redact_columns(
        {"kwargs": {"note": "n", "other": 1}}
    )
    assert rest == {"kwargs": {"note": "n", "other": REDACTED_PLACEHOLDER}}


def test_result_is_redacted():
    """ "return" also hides the results of steps, of which only the beginning is read."""
    rule = build_redaction("return")
    assert rule.redact_columns({"args": ["ann"], "result": 3}) == {
        "args": ["ann"],
        "result": REDACTED_PLACEHOLDER,
    }
    assert rule.redact_result(None) is None
    assert rule.redact_result_json('"abc', False) == REDACTED_PLACEHOLDER
    assert build_redaction("password").redact_result_json('"abc', False) == '"abc'


@pytest.mark.parametrize(
    "stored, shown",
    [
        ({"done": 1, "data": "hunter2"}, {"done": 1, "data": REDACTED_PLACEHOLDER}),
        ({"done": 1}, {"done": 1}),
        # A row that was edited by hand can contain any JSON.
        (7, 7),
        (["data"], ["data"]),
    ],
)
def test_only_the_data_of_progress_is_redacted(stored, shown):
    rule = build_redaction("password")
    assert rule.redact_columns({"progress": stored}) == {"progress": shown}


def test_redact_function():
    """The function gets each name and value. If it fails, the value is hidden."""

    def last_digits(name, value):
        return f"…{value[-2:]}" if name in ("password", "return") else value

    rule = build_redaction(last_digits)
    assert rule.redact_columns({"args": ["ann", "hunter2"], "result": "1234"}) == {
        "args": ["ann", "…r2"],
        "result": "…34",
    }
    assert rule.redact_columns({"args": ["ann", 7]}) == {
        "args": ["ann", REDACTED_PLACEHOLDER]
    }
    assert rule.redact_result_json('"abcd"', True) == '"\\u2026cd"'
    assert rule.redact_result_json('"abc', False) == REDACTED_PLACEHOLDER
    assert (
        build_redaction(lambda name, value: {1}).redact_result(1)
        == REDACTED_PLACEHOLDER
    )


def test_arguments_not_matching_the_signature_are_hidden():
    """Such arguments may come from an older version of the task, and could be sensitive."""

    def one(a):
        pass

    rule = build_redaction("a", one)
    assert rule.redact_columns({"args": [1, 2], "kwargs": "x"}) == {
        "args": [REDACTED_PLACEHOLDER, REDACTED_PLACEHOLDER],
        "kwargs": REDACTED_PLACEHOLDER,
    }


def test_unknown_task_is_fully_redacted_if_imports_fail(monkeypatch):
    with temporary_task(
        lambda a: None, name="shop.send", aliases=("shop.mail",), redact="a"
    ):
        monkeypatch.setattr(registry, "autodiscover", raise_import_error)
        assert registry.get_redaction(registry.find("shop.gone"), [], {}) is REDACT_ALL
        assert REDACT_ALL.redact_columns(
            {"args": [1], "kwargs": {"a": 1}, "result": 1}
        ) == {
            "args": [REDACTED_PLACEHOLDER],
            "kwargs": {"a": REDACTED_PLACEHOLDER},
            "result": REDACTED_PLACEHOLDER,
        }
        rule = registry.get_redaction(registry.find("shop.mail"), [1], {})
        assert rule.redact_columns({"args": [1]}) == {"args": [REDACTED_PLACEHOLDER]}


def raise_import_error():
    raise ImportError("as the test asked")


def test_arguments_by_name():
    signature = inspect.signature(send)
    by_name = get_arguments_by_name(
        signature, ["ann", "x", 1, 2], {"note": "n", "z": 3}
    )
    assert list(by_name.items()) == [
        *[
            ("user", "ann"),
            ("password", "x"),
            ("*rest", [1, 2]),
            ("note", "n"),
            ("z", 3),
        ]
    ]
    assert get_arguments_by_name(signature, ["ann"], {"user": 1}) is None
    assert get_arguments_by_name(signature, "[1", {}) is None
    assert get_arguments_by_name(None, [], {}) is None


# --- In errors and in the log


def test_redacted_values_are_removed_from_errors(caplog):
    """They're removed from the message, traceback, causes and notes, and from the log."""

    def work(user, password):
        try:
            raise KeyError({"password": password})
        except KeyError as error:
            error.add_note(f"tried {password['new']}")
            raise ValueError(f"{user}: no {password['new']!r}" + "x" * 5000) from error

    secret = "it's secret"
    outcome = run(
        work, "ann", {"new": secret, "pin": 12345}, options={"redact": "password"}
    )
    text = str(outcome.error)
    assert "secret" not in text and "12345" not in text
    assert outcome.error["message"].startswith(f'ann: no "{REDACTED_PLACEHOLDER}"')
    assert outcome.error["traceback"].count(REDACTED_PLACEHOLDER) >= 4
    job = make_claimed_job("ann", {"new": secret})
    with registered_task(work, redact="password"), caplog.at_level(logging.INFO):
        log.log_outcome(job, outcome, 0.1)
    assert "secret" not in caplog.text and REDACTED_PLACEHOLDER in caplog.text


def test_keys_of_a_redacted_dict_are_removed_from_errors():
    def work(cards):
        raise KeyError(next(iter(cards)))

    outcome = run(work, {"4111-1111": "ann"}, options={"redact": "cards"})
    assert outcome.error["message"] == f"'{REDACTED_PLACEHOLDER}'"


def test_redacted_values_are_removed_from_progress():
    job, reports = make_claimed_job("ann", {"new": "hunter2"}), []
    context = make_context(job)
    context.on_progress = reports.append
    with registered_task(lambda user, password: None, redact="password"):
        context.progress(1, 2, "trying hunter2")
    assert REDACTED_PLACEHOLDER in reports[0] and "hunter2" not in reports[0]


def test_errors_are_unchanged_without_redact():
    def work(user):
        raise ValueError(user)

    assert run(work, "anne").error["message"] == "anne"


@pytest.mark.parametrize(
    "encode",
    [
        quote,
        quote_plus,
        iri_to_uri,
        escape,
        str.encode,
        lambda text: quote(text, safe=""),
        lambda text: quote_plus(quote_plus(text)),
        lambda text: repr(f'"{text}"'),
        lambda text: json.dumps(text, ensure_ascii=False),
        lambda text: b64encode(text.encode()),
        lambda text: urlsafe_b64encode(text.encode()),
    ],
)
def test_encoded_values_are_removed_from_errors(encode):
    def work(key):
        raise OSError(encode(key))

    outcome = run(work, "Zoë's key+/=@<???\x01", options={"redact": "key"})
    assert outcome.error["message"].strip("b'\"=") == REDACTED_PLACEHOLDER


def test_overlapping_secrets_leave_no_part():
    secrets = Secrets()
    secrets.add(["key-12", "12-and-more", "and-"], None)
    assert secrets.remove_from("a key-12-and-more, key-1") == "a [hidden], key-1"


@pytest.mark.parametrize("encode", [str, quote, escape, json.dumps])
def test_long_prefix_is_removed(encode):
    key, secrets = "".join(f"Zoë's {number}/" for number in range(200)), Secrets()
    secrets.add([f" {key} ", key[:30] + "-another-key"], None)
    # A longer text needs more of the secret than has been encoded for the one before.
    for length in (20, 35, 100, 1000):
        text = encode(key[:length]).strip('"')
        assert secrets.remove_from(f"Got:{text}...") == "Got:[hidden]..."


def test_short_prefix_and_the_name_of_a_class_stay():
    secrets, day = Secrets(), datetime(2049, 1, 31, tzinfo=UTC)
    secrets.add(["https://example.com/reset/k7Qx92", day], None)
    text = f"https://example.org/ was down at {day.replace(day=2)!r}"
    assert secrets.remove_from(text) == text


def test_text_is_read_once_for_all_secrets():
    class Text(str):
        reads = 0

        def __getitem__(self, index):
            Text.reads += len(part := super().__getitem__(index))
            return part

    addresses, secrets = [f"customer.{n}@example.com" for n in range(500)], Secrets()
    secrets.add(addresses, None)
    text = Text(", ".join(addresses))
    assert secrets.remove_from(text) == ", ".join([REDACTED_PLACEHOLDER] * 500)
    assert len(text) < Text.reads < 40 * len(text)


def test_secrets_are_found_among_thousands():
    secrets = Secrets()
    secrets.add([f"code{number}" for number in range(3000)], None)
    assert secrets.remove_from("code2999 codex code100") == "[hidden] codex [hidden]"


def test_large_secret_takes_no_memory_until_a_message_could_quote_it():
    page, secrets = "<p>Zoë's\nkey</p>" * 5000, Secrets()
    tracemalloc.start()
    try:
        secrets.add(page, None)
        secrets.remove_from("No answer")
        assert tracemalloc.get_traced_memory()[0] < len(page)
    finally:
        tracemalloc.stop()
    assert secrets.remove_from(quote(page)) == REDACTED_PLACEHOLDER
