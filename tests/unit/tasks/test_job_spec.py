"""Tests for how a dispatch validates a JobSpec and prepares the job's field values."""

import dataclasses
import datetime as dt
import enum

import pytest
from django.utils.translation import gettext_lazy

from django_leasequeue import Concurrency, Dedup, JobSpec, Rate
from django_leasequeue.exceptions import UndiscoverableTask, UnknownTask
from django_leasequeue.tasks.job_spec import prepare_job
from django_leasequeue.tasks.origins import dispatched_by
from django_leasequeue.tasks.series import prepare_batch
from tests import tasks
from tests.models import Effect
from tests.support.job_rows import temporary_task
from tests.support.typed_values import OldAction, deploy
from tests.tasks import add

NAIVE = dt.datetime(2026, 1, 2, 3, 4, 5)  # noqa: DTZ001 - what a user may pass


def accept_anything(value=None, *more, **named):
    """Accept any arguments."""


def prepare_test_job(*args, **options):
    with temporary_task(accept_anything, name="taker") as task:
        return prepare_job(JobSpec(task, args, **options))


def get_error_message(exception_class, *args, **options):
    with pytest.raises(exception_class) as caught:
        prepare_test_job(*args, **options)
    return str(caught.value)


def test_dispatch_options_override_task_options():
    """Dispatch options override the task's options, which override the settings."""
    with temporary_task(
        accept_anything, name="taker", queue="mail", priority=5, max_attempts=3
    ) as task:
        from_task = prepare_job(JobSpec(task)).values
        from_dispatch = prepare_job(
            JobSpec(task, queue="slow", priority=0, max_attempts=1)
        ).values
    assert (from_task["queue"], from_task["priority"], from_task["max_attempts"]) == (
        "mail",
        5,
        3,
    )
    assert (
        from_dispatch["queue"],
        from_dispatch["priority"],
        from_dispatch["max_attempts"],
    ) == ("slow", 0, 1)


def test_max_attempts_defaults_to_the_queue_setting(settings):
    """If neither the task nor the dispatch sets max_attempts, the job's queue does."""
    settings.LEASEQUEUE = {"MAX_ATTEMPTS": 2, "QUEUES": {"mail": {"MAX_ATTEMPTS": 7}}}
    assert prepare_test_job().values["max_attempts"] == 2
    assert prepare_test_job(queue="mail").values["max_attempts"] == 7


def test_name_instead_of_task():
    """A registered name or alias is accepted, and the job stores the task's current name."""
    with temporary_task(accept_anything, name="taker", aliases=("former",)):
        assert prepare_job(JobSpec("former")).values["task"] == "taker"
    with pytest.raises(UnknownTask):
        prepare_job(JobSpec("former"))


def test_dispatch_option_passed_as_argument_suggests_using():
    """Other queues accept options such as `delay` alongside the task's arguments."""
    with pytest.raises(TypeError, match=r"'delay' for the dispatch, call using\(\)"):
        prepare_job(JobSpec(add, [1, 2], {"delay": 3}))
    with pytest.raises(TypeError, match=r"'database' for the dispatch, call using\(\)"):
        prepare_job(JobSpec(add, [1, 2], {"database": "other"}))
    with pytest.raises(TypeError, match="unexpected keyword argument 'dely'") as caught:
        prepare_job(JobSpec(add, [1, 2], {"dely": 3}))
    assert "using" not in str(caught.value)
    missing = pytest.raises(TypeError, match="required argument: 'name'")
    with (
        temporary_task(lambda name, **more: None, name="taker") as task,
        missing as caught,
    ):
        prepare_job(JobSpec(task, [], {"group": "a"}))
    assert "using" not in str(caught.value)


@pytest.mark.parametrize("wrong", [add, (add, [1, 2]), None])
def test_non_spec_is_rejected(wrong):
    with pytest.raises(TypeError, match="is not a JobSpec"):
        prepare_job(wrong)


def test_task_that_no_worker_imports():
    """The dispatch fails, instead of creating a job that no worker could run."""
    with temporary_task(accept_anything, name="taker") as task:
        object.__setattr__(task.options, "module", "shop.views")
        with pytest.raises(UndiscoverableTask, match="TASK_MODULES"):
            prepare_job(JobSpec(task))


@pytest.mark.parametrize("args", ["ab", b"ab", 7, {1: 2}, {1}, iter([1])])
def test_args_must_be_a_list_or_tuple(args):
    """Other iterables are rejected, since a string would be split into characters."""
    with pytest.raises(TypeError, match="args must be a list or tuple"):
        prepare_job(JobSpec(add, args))


@pytest.mark.parametrize("option", ["kwargs", "meta"])
def test_kwargs_and_meta_are_dicts(option):
    """The error for a value that isn't a mapping names the option."""
    with pytest.raises(TypeError, match=f"{option} must be a dict, not list"):
        prepare_job(JobSpec(add, [1, 2], **{option: [1]}))


NON_JSON_VALUES = {
    "lazy text": gettext_lazy("name"),
    "model": Effect(name="x"),
    "bytes": b"x",
    "set": {1},
    "object": object(),
}


@pytest.mark.parametrize("value", NON_JSON_VALUES.values(), ids=NON_JSON_VALUES)
def test_non_json_types_are_rejected(value):
    """The error names the argument and the path to the value, however deeply it's nested."""
    assert "'value'" in get_error_message(TypeError, value)
    assert "args[1]" in get_error_message(TypeError, 1, value)
    assert "kwargs.order" in get_error_message(TypeError, kwargs={"order": value})
    deep = get_error_message(TypeError, {"lines": [{"id": 1}, {"id": value}]})
    assert "'value'" in deep
    assert "lines[1].id" in deep


@pytest.mark.parametrize(
    "value", [{1: "a"}, {None: 1}, {(1, 2): 3}, (1, 2), [[(1,)]], {"a": {True: 1}}]
)
def test_values_that_json_would_change_are_rejected(value):
    """Tuples and non-string keys would reach the worker as different types."""
    get_error_message(TypeError, value)
    get_error_message(TypeError, kwargs={"order": value})


def test_arguments_are_copied():
    """Mutating an argument after the dispatch doesn't change the job."""
    order = {"lines": [1, 2]}
    job = prepare_test_job(order, kwargs={"note": order}, meta={"by": order})
    order["lines"].append(3)
    assert job.values["args"] == [{"lines": [1, 2]}]
    assert job.values["kwargs"] == {"note": {"lines": [1, 2]}}
    assert job.values["meta"] == {"by": {"lines": [1, 2]}}


def test_args_itself_may_be_a_tuple():
    """Unlike a nested value, `args` may be a tuple, because `*args` is one."""
    assert prepare_job(JobSpec(add, (1, 2))).values["args"] == [1, 2]


@pytest.mark.parametrize("value", ["a\x00", ["a\x00"], {"a\x00": 1}, {"a": ["\x00"]}])
def test_nul_in_arguments_is_rejected(value):
    """Only PostgreSQL can't store NUL, but it's rejected early on every database."""
    assert "NUL" in get_error_message(ValueError, value)
    assert "NUL" in get_error_message(ValueError, kwargs={"order": value})
    assert "NUL" in get_error_message(ValueError, meta={"order": value})


@pytest.mark.parametrize("option", ["queue", "group", "dedup"])
def test_nul_in_names_is_rejected(option):
    assert "NUL" in get_error_message(ValueError, **{option: "a\x00"})


@pytest.mark.parametrize(
    "value, word",
    [
        (float("nan"), "nan"),
        (float("inf"), "inf"),
        ("\ud83d", "surrogate"),
        (10**5000, "digits"),
    ],
    ids=["nan", "infinity", "surrogate", "huge number"],
)
def test_values_that_some_databases_cannot_store_are_rejected(value, word):
    """The problem is specific to databases, so the error must name it."""
    assert word in get_error_message(ValueError, [value]).lower()


@pytest.mark.parametrize("number", [2**64, -(2**63) - 1, 10**309])
def test_out_of_range_integers_are_rejected_only_in_meta(number):
    """MySQL's JSON column reads 2**64 back as a float. Arguments are stored as text."""
    message = get_error_message(ValueError, meta={"a": [1, {"b": number}]})
    assert message.startswith("meta.a[1].b is an integer that some databases can't")
    prepare_test_job(number, meta={"a": [2**64 - 1, -(2**63)]})


def test_oversized_arguments_and_meta_are_rejected(settings):
    """The error message includes the limit, MAX_ARGUMENT_BYTES."""
    settings.LEASEQUEUE = {"MAX_ARGUMENT_BYTES": 100}
    for options in ({"kwargs": {"a": "x" * 100}}, {"meta": {"a": "x" * 100}}):
        assert "100 bytes" in get_error_message(ValueError, **options)
    prepare_test_job("x" * 96)


def test_size_counts_all_json():
    """Batches are split by the size of the data sent, so `meta` counts as arguments do."""
    small = prepare_test_job().json_length
    assert prepare_test_job("x" * 1000).json_length > small + 1000
    assert prepare_test_job(kwargs={"a": "x" * 1000}).json_length > small + 1000
    assert prepare_test_job(meta={"a": "x" * 1000}).json_length > small + 1000


@pytest.mark.parametrize(
    "options, kind, expected_text",
    [
        ({"queue": ""}, ValueError, "queue must not be empty"),
        ({"queue": "q" * 101}, ValueError, "at most 100"),
        ({"queue": 7}, TypeError, "queue must be a str"),
        ({"queue": "*"}, ValueError, "'*' is not a valid queue name"),
        ({"queue": "a,b"}, ValueError, "can't be 'a,b'"),
        ({"queue": " mail "}, ValueError, "can't be ' mail '"),
        ({"group": ""}, ValueError, "group must not be empty"),
        ({"group": "g" * 256}, ValueError, "at most 255"),
        ({"priority": 101}, ValueError, "between -100 and 100"),
        ({"priority": "5"}, TypeError, "priority must be an int"),
        ({"max_attempts": 0}, ValueError, "max_attempts must be at least 1"),
        ({"max_attempts": True}, TypeError, "max_attempts must be an int"),
        ({"dedup": ""}, ValueError, "dedup id must not be empty"),
        ({"dedup": 7}, TypeError, "dedup id must be a str"),
        ({"delay": 1e300}, ValueError, "delay must be at most"),
        ({"delay": "60"}, TypeError, "delay must be seconds"),
        ({"delay": float("nan")}, ValueError, "delay must be a finite"),
        ({"delay": 1e300}, ValueError, "a century"),
        ({"run_at": "2026-01-02"}, TypeError, "run_at must be a datetime"),
        ({"run_at": dt.date(2026, 1, 2)}, TypeError, "run_at must be a datetime"),
        ({"run_at": NAIVE}, ValueError, "no time zone"),
    ],
)
def test_invalid_options(options, kind, expected_text):
    """The error names the invalid option. No option silently falls back to its default."""
    assert expected_text in get_error_message(kind, **options)


def test_run_at_and_delay_are_mutually_exclusive():
    """This also applies if the delay is zero."""
    now = dt.datetime(2026, 1, 2, tzinfo=dt.UTC)
    assert "not both" in get_error_message(ValueError, run_at=now, delay=0)


def test_naive_run_at_without_use_tz(settings):
    """With USE_TZ = False, a naive datetime is interpreted in TIME_ZONE, as in Django."""
    settings.USE_TZ = False
    settings.TIME_ZONE = "America/St_Johns"
    job = prepare_test_job(run_at=NAIVE)
    assert job.run_at == dt.datetime(2026, 1, 2, 6, 34, 5, tzinfo=dt.UTC)


def test_run_at_out_of_range():
    """A datetime that is after the year 9999 in UTC gets a specific error."""
    zone = dt.timezone(dt.timedelta(hours=-1))
    last = dt.datetime.max.replace(tzinfo=zone)
    assert "does not exist in UTC" in get_error_message(ValueError, run_at=last)


def test_dispatch_dedup_overrides_task_dedup():
    """Without an override, the task's dedup function is called with the job's arguments."""
    with temporary_task(
        lambda a: None, name="taker", dedup=lambda a: f"order:{a}"
    ) as task:
        assert prepare_job(JobSpec(task, [7])).dedup == Dedup("order:7")
        assert prepare_job(JobSpec(task, [7], dedup="k")).dedup_key == ("default", "k")


def test_batch_gives_the_same_result_as_preparing_each_spec():
    def specs():
        meta = {}
        for bound in (tasks.add, tasks.add.using(queue="q", delay=5, timeout=3)):
            yield bound.spec(1, 2)
            with dispatched_by("another origin"):
                yield bound.spec([3], b=40)
            yield bound.spec(a=5, b=6)
            lines = [0]
            for lines[0] in (7, 8):
                yield bound.spec(lines, b=lines)
        for meta["number"] in (1, 2):
            yield tasks.add.using(meta=meta).spec(1, 2)
        for option in (
            {"dedup": lambda a, b: f"id:{a}"},
            {"concurrency": "key:{a}"},
            {"rate": Rate("rate:{a}", 1, per=1)},
        ):
            keyed = type(tasks.add)(dataclasses.replace(tasks.add.options, **option))
            yield from (keyed.spec(1, 2), keyed.spec(3, 4))

    batch = [job for series in prepare_batch(specs())[1] for job in series.jobs()]
    assert batch == list(map(prepare_job, specs()))


@pytest.mark.parametrize(
    "wrong", [{"priority": True}, {"args": [1]}, {"args": [1, object()]}]
)
def test_batch_rejects_an_invalid_spec_after_a_similar_valid_one(wrong):
    right = tasks.add.using(priority=1).spec(1, 2)
    with pytest.raises(TypeError, match="In spec 2 "):
        prepare_batch([right, right, right._replace(**wrong)])


def test_dedup_function_cannot_mutate_the_arguments():
    options = dataclasses.replace(add.options, dedup=lambda a, b: a.pop())
    assert prepare_job(type(add)(options).spec(["k"], 2)).values["args"] == [["k"], 2]


def test_queue_rates_and_enum_options_do_not_split_a_series(settings):
    settings.LEASEQUEUE = {"QUEUES": {"mail": {"RATE": {"limit": 5, "per": 1}}}}
    queue = enum.StrEnum("Queue", ["MAIL"]).MAIL
    priority = enum.IntEnum("Priority", ["HIGH"]).HIGH
    bound = add.using(queue=queue, priority=priority)
    [series] = prepare_batch([bound.spec(1, 2), bound.spec(3, 4)])[1]
    assert series.args == ["[1,2]", "[3,4]"]


@pytest.mark.parametrize(
    "task_options, options",
    [
        ({}, {}),
        ({"redact": "note"}, {"group": "g", "concurrency": "k"}),
        ({"concurrency": "k", "share": "s", "dedup": "d"}, {}),
        ({}, {"concurrency": Concurrency("k"), "rate": Rate("r", 1, per=1)}),
    ],
)
def test_names_and_constant_keys_do_not_split_a_series(task_options, options):
    with deploy(OldAction | None, **task_options) as task:
        bound = task.using(**options)
        specs = [bound.spec(value) for value in (*OldAction, None)]
        [series] = prepare_batch(specs)[1]
        assert series.jobs() == list(map(prepare_job, specs))


def test_every_job_of_a_batch_is_checked_for_placeholders():
    bound = add.using(concurrency="search:{a}")
    with pytest.raises(ValueError, match="not filled in"):
        prepare_batch([bound.spec("{a}", 2), bound.spec("text", 2)])


def test_keys_share_one_copy_of_a_record():
    built = []

    @dataclasses.dataclass
    class Page:
        def __post_init__(self):
            built.append(self)

    page = Page()
    keys = {
        "dedup": "{note}",
        "concurrency": "{note}",
        "rate": lambda value: Rate("r", 1, per=1),
    }
    with deploy(Page, **keys) as task:
        prepare_job(task.spec(page))
    # The others are the check that it survives being stored, and the copy for the keys.
    assert len(built) == 3
