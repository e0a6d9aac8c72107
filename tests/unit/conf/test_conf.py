"""Tests for the LEASEQUEUE setting: defaults, per-queue overrides and check ids."""

import copy
from datetime import timedelta

import pytest
from django.core.exceptions import ImproperlyConfigured

from django_leasequeue.backoff import Exponential, Fixed
from django_leasequeue.conf import conf
from django_leasequeue.conf.settings import PER_QUEUE_KEYS, SETTINGS, DurationSetting


async def async_backoff(attempt):
    return 1


def problem_ids(settings, value):
    settings.LEASEQUEUE = value
    return [problem.id for problem in conf.get_errors()]


def single_problem(settings, value):
    settings.LEASEQUEUE = value
    [problem] = conf.get_errors()
    return problem


def test_defaults(settings):
    """Without LEASEQUEUE every setting has its documented default, in seconds."""
    del settings.LEASEQUEUE
    assert (conf.lease("mail"), conf.safety_buffer("mail")) == (300, 30)
    assert (conf.max_recoveries("mail"), conf.max_attempts("mail")) == (3, 1)
    assert conf.backoff("mail") == Exponential(base=1, factor=2, max=300, jitter=0.25)
    assert (conf.processes, conf.threads, conf.async_tasks) == (1, 4, 50)
    assert (conf.shutdown_timeout, conf.poll_interval) == (25, 0.2)
    assert conf.keep_connections is conf.notify is True
    assert conf.immediate is False
    assert conf.task_modules == ()
    assert conf.max_argument_bytes == conf.max_result_bytes == 2**20
    assert conf.max_errors == 10
    assert conf.get_errors() == []
    assert isinstance(conf.lease("mail"), float)


def test_every_default_passes_its_own_check(settings):
    """A project may set every key to its default explicitly."""
    settings.LEASEQUEUE = {key: setting.default for key, setting in SETTINGS.items()}
    assert conf.get_errors() == []


def test_queue_settings_override_project_settings(settings):
    settings.LEASEQUEUE = {
        "LEASE": timedelta(minutes=2),
        "MAX_ATTEMPTS": 5,
        "QUEUES": {"mail": {"LEASE": 90, "BACKOFF": Fixed(1), "MAX_RECOVERIES": 0}},
    }
    assert (conf.lease("mail"), conf.lease("other")) == (90, 120)
    assert conf.safety_buffer("other") == 30
    assert (conf.max_attempts("mail"), conf.max_attempts("other")) == (5, 5)
    assert (conf.backoff("mail"), conf.max_recoveries("mail")) == (Fixed(1), 0)
    assert conf.max_recoveries("other") == 3
    assert conf.get_errors() == []


def test_changed_settings_are_reloaded(settings):
    """Cached values are discarded when LEASEQUEUE changes."""
    settings.LEASEQUEUE = {"LEASE": 120, "THREADS": 2}
    assert (conf.lease("mail"), conf.threads) == (120, 2)
    settings.DEBUG = not settings.DEBUG
    settings.LEASEQUEUE = {"LEASE": 240, "THREADS": 3}
    assert (conf.lease("mail"), conf.threads) == (240, 3)


@pytest.mark.parametrize("value", [None, [], "LEASE", 3])
def test_e001_setting_is_not_a_dict(settings, value):
    """If LEASEQUEUE isn't a dict, nothing else is checked."""
    assert problem_ids(settings, value) == ["E001"]
    with pytest.raises(ImproperlyConfigured, match="LEASEQUEUE must be a dict"):
        conf.lease("mail")


def test_e001_queues_are_dicts(settings):
    """QUEUES and each of its values must be dicts."""
    assert problem_ids(settings, {"QUEUES": ["mail"]}) == ["E001"]
    with pytest.raises(ImproperlyConfigured, match=r"'QUEUES'\] must be a dict"):
        conf.lease("mail")
    assert problem_ids(settings, {"QUEUES": {"mail": 60}}) == ["E001"]
    with pytest.raises(ImproperlyConfigured, match=r"'mail'\] must be a dict"):
        conf.lease("mail")


@pytest.mark.parametrize("key", ["LEASES", "lease", "LEESE"])
def test_e002_unknown_key_with_a_suggestion(settings, key):
    """The hint for a misspelled key suggests the closest valid key."""
    problem = single_problem(settings, {key: 60})
    assert (problem.id, problem.hint) == ("E002", "Did you mean 'LEASE'?")
    assert repr(key) in problem.message


def test_e002_unknown_key_without_a_suggestion(settings):
    """If no valid key is similar, the hint lists all valid keys."""
    problem = single_problem(settings, {"COLOUR": "red"})
    assert problem.hint.startswith("Valid keys are LEASE, ")
    assert "QUEUES" in problem.hint
    assert single_problem(settings, {3: 4}).id == "E002"
    problem = single_problem(settings, {"QUEUES": {"mail": {"x" * 1_000: 1}}})
    assert len(problem.message) < 200
    assert problem.hint == f"Valid keys are {', '.join(sorted(PER_QUEUE_KEYS))}."


@pytest.mark.parametrize("key", ["THREADS", "MAX_ERRORS", "QUEUES"])
def test_e002_project_wide_key_inside_a_queue(settings, key):
    """A key that can't be set per queue gets a different hint than a misspelled key."""
    problem = single_problem(settings, {"QUEUES": {"mail": {key: 2}}})
    hint = "Put it at the top level of LEASEQUEUE, where it applies to all queues."
    assert (problem.id, problem.hint) == ("E002", hint)


INTEGER_KEYS = sorted(key for key in SETTINGS if type(SETTINGS[key].default) is int)
DURATION_KEYS = sorted(
    key for key in SETTINGS if type(SETTINGS[key]) is DurationSetting
)


@pytest.mark.parametrize("value", [True, None, "5", 2.0, [3]])
@pytest.mark.parametrize("key", INTEGER_KEYS)
def test_e003_wrong_type_for_a_whole_number(settings, key, value):
    """A bool, a string or a float isn't accepted as an integer."""
    assert problem_ids(settings, {key: value}) == ["E003"]


@pytest.mark.parametrize("value", [True, None, "5", [3]])
@pytest.mark.parametrize("key", DURATION_KEYS)
def test_e003_wrong_type_for_a_duration(settings, key, value):
    """A duration is a number of seconds or a timedelta."""
    assert problem_ids(settings, {key: value}) == ["E003"]


@pytest.mark.parametrize(
    ("value", "ids"), [(None, []), (1, []), (0.5, ["E004"]), ("30", ["E003"])]
)
def test_stall_timeout_is_none_or_at_least_a_second(settings, value, ids):
    assert problem_ids(settings, {"STALL_TIMEOUT": value}) == ids


@pytest.mark.parametrize("value", ["shop.background", 3, {"shop"}, [3], [None]])
def test_e003_wrong_type_for_task_modules(settings, value):
    """TASK_MODULES must be a list of module names. A single string gets a hint."""
    problem = single_problem(settings, {"TASK_MODULES": value})
    assert problem.id == "E003"
    expected = "Write ['shop.background']." if isinstance(value, str) else None
    assert problem.hint == expected


@pytest.mark.parametrize("value", ["shop.hooks.in_tenant", 3, {"shop"}, [3], [None]])
def test_e003_wrong_type_for_middleware(settings, value):
    """MIDDLEWARE must be a list of dotted paths. A single string gets a hint."""
    problem = single_problem(settings, {"MIDDLEWARE": value})
    assert problem.id == "E003"
    expected = "Write ['shop.hooks.in_tenant']." if isinstance(value, str) else None
    assert problem.hint == expected


@pytest.mark.parametrize("key", INTEGER_KEYS)
def test_e004_whole_number_out_of_range(settings, key):
    """Numbers below the minimum or too large for an integer column are rejected."""
    smallest = SETTINGS[key].minimum
    assert problem_ids(settings, {key: -1}) == ["E004"]
    assert problem_ids(settings, {key: smallest - 1}) == ["E004"]
    assert problem_ids(settings, {key: 2**31}) == ["E004"]
    assert problem_ids(settings, {key: smallest}) == []


@pytest.mark.parametrize("value", [-1, -0.5, timedelta(-1), float("nan"), 10**400])
@pytest.mark.parametrize("key", DURATION_KEYS)
def test_e004_duration_out_of_range(settings, key, value):
    """Negative, huge and NaN durations are rejected."""
    assert problem_ids(settings, {key: value}) == ["E004"]


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        ({"LEASE": 0.5, "SAFETY_BUFFER": 0.1}, []),
        ({"LEASE": 0, "SAFETY_BUFFER": 0}, ["E004"]),
        ({"LEASE": 90, "SAFETY_BUFFER": 30}, []),
        ({"LEASE": 89, "SAFETY_BUFFER": 30}, ["E005"]),
        ({"LEASE": 60}, ["E005"]),
        ({"LEASE": 60, "SAFETY_BUFFER": 0}, []),
        ({"SAFETY_BUFFER": 101}, ["E005"]),
        ({"QUEUES": {"mail": {"LEASE": 60}}}, ["E005"]),
        ({"QUEUES": {"mail": {"LEASE": 60, "SAFETY_BUFFER": 20}}}, []),
        ({"LEASE": 60, "QUEUES": {"mail": {"LEASE": 90}}}, ["E005"]),
        ({"LEASE": 60, "QUEUES": {"mail": {"MAX_ATTEMPTS": 2}}}, ["E005"]),
        (
            {"QUEUES": {"mail": {"SAFETY_BUFFER": 101}, "sms": {"LEASE": 1}}},
            ["E005"] * 2,
        ),
    ],
)
def test_e005_buffer_above_a_third_of_the_lease(settings, value, expected):
    """Each queue's effective LEASE and SAFETY_BUFFER are checked and reported once."""
    assert problem_ids(settings, value) == expected


def test_e005_message_names_the_queue_and_the_fix(settings):
    """Reading the safety buffer raises an error that includes the conflicting values."""
    settings.LEASEQUEUE = {"QUEUES": {"mail": {"LEASE": 60}}}
    message = (
        "of queue 'mail' is 30 seconds, above a third of LEASE .60.*at most 20, or"
    )
    with pytest.raises(ImproperlyConfigured, match=message):
        conf.safety_buffer("mail")
    assert conf.safety_buffer("other") == 30


def test_e005_not_reported_for_an_already_invalid_value(settings):
    """An invalid LEASE is reported once, without an additional E005."""
    assert problem_ids(settings, {"LEASE": -5, "QUEUES": {"mail": {"LEASE": "x"}}}) == [
        "E004",
        "E003",
    ]


@pytest.mark.parametrize("name", ["", "x" * 101, "a\0b", "a\ud800", 3, None, "*"])
def test_e006_invalid_queue_name(settings, name):
    """A queue name must be storable in every database, and can't be '*'."""
    assert problem_ids(settings, {"QUEUES": {name: {}}}) == ["E006"]


def test_valid_queue_names(settings):
    """A queue name may have 1 to 100 Unicode characters."""
    assert problem_ids(settings, {"QUEUES": {"q": {}, "🐎" * 100: {}, "a b": {}}}) == []


@pytest.mark.parametrize("value", [30, None, "fixed", Exponential, async_backoff])
def test_e007_backoff(settings, value):
    """BACKOFF must be an Exponential, Linear or Fixed instance, or a synchronous callable."""
    assert problem_ids(settings, {"BACKOFF": value}) == ["E007"]
    assert problem_ids(settings, {"QUEUES": {"mail": {"BACKOFF": value}}}) == ["E007"]
    with pytest.raises(ImproperlyConfigured, match="BACKOFF"):
        conf.backoff("mail")


def test_a_callable_backoff_is_fine(settings):
    """Any callable that takes the attempt number is accepted."""
    assert problem_ids(settings, {"BACKOFF": lambda attempt: attempt}) == []


@pytest.mark.parametrize("name", ["", "shop/tasks.py", "shop..tasks", ".tasks", "a b"])
def test_e008_task_modules_are_dotted_names(settings, name):
    """A file path or relative name is reported before a worker fails to import it."""
    assert problem_ids(settings, {"TASK_MODULES": ["shop.background", name]}) == [
        "E008"
    ]


@pytest.mark.parametrize("path", ["", "tenant", "shop/hooks.py:tenant", ".tenant"])
def test_e010_middleware_is_dotted_paths(settings, path):
    """A bare module name or file path is reported before a worker fails to import it."""
    assert problem_ids(settings, {"MIDDLEWARE": ["shop.hooks.timed", path]}) == ["E010"]


@pytest.mark.parametrize(
    ("key", "read"),
    [
        ("LEASE", lambda: conf.lease("mail")),
        ("SAFETY_BUFFER", lambda: conf.safety_buffer("mail")),
        ("MAX_RECOVERIES", lambda: conf.max_recoveries("mail")),
        ("ISOLATE_AFTER", lambda: conf.isolate_after("mail")),
        ("MAX_ATTEMPTS", lambda: conf.max_attempts("mail")),
        ("BACKOFF", lambda: conf.backoff("mail")),
        ("RETENTION", lambda: conf.retention("mail")),
        ("PROCESSES", lambda: conf.processes),
        ("THREADS", lambda: conf.threads),
        ("ASYNC_TASKS", lambda: conf.async_tasks),
        ("SHUTDOWN_TIMEOUT", lambda: conf.shutdown_timeout),
        ("KEEP_CONNECTIONS", lambda: conf.keep_connections),
        ("NOTIFY", lambda: conf.notify),
        ("IMMEDIATE", lambda: conf.immediate),
        ("EAGER_PROPAGATES", lambda: conf.eager_propagates),
        ("POLL_INTERVAL", lambda: conf.poll_interval),
        ("TASK_MODULES", lambda: conf.task_modules),
        ("MIDDLEWARE", lambda: conf.middleware),
        ("MAX_ARGUMENT_BYTES", lambda: conf.max_argument_bytes),
        ("MAX_RESULT_BYTES", lambda: conf.max_result_bytes),
        ("MAX_ERRORS", lambda: conf.max_errors),
    ],
)
def test_reading_an_invalid_value_raises_the_check_message(settings, key, read):
    """A project that skips system checks gets the same message when the value is read."""
    settings.LEASEQUEUE = {key: "wrong"}
    [problem] = conf.get_errors()
    with pytest.raises(ImproperlyConfigured) as caught:
        read()
    assert vars(caught.value) == vars(problem)
    assert key in str(caught.value)
    copied = copy.copy(caught.value)
    assert (vars(copied), str(copied)) == (vars(problem), str(caught.value))


@pytest.mark.parametrize("limit", [0, None, -1, True])
def test_max_attempts_must_be_a_positive_integer(settings, limit):
    """0 and None are rejected rather than treated as the default or as unlimited."""
    settings.LEASEQUEUE = {"MAX_ATTEMPTS": limit}
    with pytest.raises(ImproperlyConfigured, match="MAX_ATTEMPTS"):
        conf.max_attempts("mail")
    assert len(conf.get_errors()) == 1


@pytest.mark.parametrize("limit", [1, 2, 3])
def test_max_attempts_is_returned_unchanged(settings, limit):
    """The limits are used as given, per project and per queue. MAX_RECOVERIES may be 0."""
    settings.LEASEQUEUE = {
        "MAX_ATTEMPTS": limit,
        "MAX_RECOVERIES": 0,
        "QUEUES": {"mail": {"MAX_ATTEMPTS": limit + 1, "MAX_RECOVERIES": limit}},
    }
    assert conf.max_attempts("other") == limit
    assert conf.max_attempts("mail") == limit + 1
    assert (conf.max_recoveries("other"), conf.max_recoveries("mail")) == (0, limit)
