"""Pydantic's models as arguments."""

from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any
from uuid import UUID, uuid4

import pytest

from django_leasequeue.checks.tables import find_argument_mismatches
from django_leasequeue.models import Job
from django_leasequeue.tasks.values.serialization import load
from django_leasequeue.testing import assert_dispatched, run_jobs
from tests.support.job_rows import temporary_task
from tests.support.typed_values import BERLIN, Color, run_task

pydantic = pytest.importorskip(
    "pydantic", reason="Requires the `language-models` extra"
)
pytestmark = [pytest.mark.server, pytest.mark.django_db]


class Address(pydantic.BaseModel):
    city: str = "Berlin"
    zip_code: str | None = pydantic.Field(None, validation_alias="zip")


class Customer(pydantic.BaseModel):
    id: UUID = pydantic.Field(default_factory=uuid4)
    since: datetime | None = None
    balance: Decimal = Decimal(0)
    color: Color = Color.RED
    addresses: list[Address] = []

    @pydantic.computed_field
    def address_count(self) -> int:
        return len(self.addresses)


class Page[T](pydantic.BaseModel):
    items: list[T]


class Open(pydantic.BaseModel, extra="allow", strict=True):
    when: datetime


@dataclass
class Delivery:
    address: Address


class Login(pydantic.BaseModel):
    password: pydantic.SecretStr


class Account(Login):
    __hash__ = None

    def __eq__(self, other):
        return True


class Excluded(pydantic.BaseModel):
    token: str = pydantic.Field("", exclude=True)


class Untyped(pydantic.BaseModel):
    value: Any


NOON = datetime(2049, 1, 31, 12, tzinfo=UTC)


def build_task(cls, seen, **options):
    def function(value: cls):
        seen.append(value)

    return temporary_task(function, name="tests.own", **options)


def send(value):
    seen = []
    with build_task(type(value), seen) as task:
        job = task.dispatch(value).job
        task.dispatch(*job.args)
        assert_dispatched(task, [value], times=2)
        run_jobs()
    assert seen == [value, value]
    return seen[1]


@pytest.mark.parametrize(
    "value",
    [
        Customer(since=NOON, balance="1.10", addresses=[{"zip": "10115"}]),
        Page[Address](items=[Address()]),
        Open(when=NOON, other=[1]),
        Delivery(Address(zip="10115")),
        pydantic.RootModel[list[int]]([1]),
    ],
    ids=type,
)
def test_model_arrives_equal(value):
    assert repr(send(value)).replace("TzInfo(0)", repr(UTC)) == repr(value)


@pytest.mark.parametrize("fold", [0, 1])
def test_time_zone_is_kept(fold):
    since = datetime(2026, 10, 25, 2, 30, tzinfo=BERLIN, fold=fold)
    arrived = send(Page[Customer](items=[Customer(since=since)]))
    assert repr(arrived.items[0].since) == repr(since)


def test_names_of_unset_fields_are_not_hidden():
    with build_task(Address, [], redact="value") as task:
        job = task.dispatch(Address(city="Paris")).job
        redaction = task.options.redaction.for_arguments(job.args, {})
    assert redaction.redact_text("Paris has no zip_code") == "[hidden] has no zip_code"


def test_unset_fields_stay_unset():
    arrived = send(Customer(since=None, addresses=[Address(city="Berlin")]))
    assert arrived.model_dump(exclude_unset=True, round_trip=True) == {
        "since": None,
        "addresses": [{"city": "Berlin"}],
    }


@pytest.mark.parametrize(
    "value",
    [
        Login(password="correct horse"),
        Account(password="correct horse"),
        Page[datetime](items=[NOON.astimezone(BERLIN)]),
        Excluded(token="correct horse"),
        Untyped(value=Decimal("1.10")),
        Address.model_construct(city=["correct horse"]),
    ],
    ids=type,
)
def test_model_that_would_change_is_refused_without_quoting_it(value, recwarn):
    with pytest.raises(TypeError, match="wouldn't be the same") as raised:
        send(value)
    assert "horse" not in str(raised.value)
    assert (raised.value.__context__, len(recwarn)) == (None, 0)


def test_invalid_notation_names_the_field_but_not_its_value():
    with build_task(Customer, []) as task, pytest.raises(TypeError) as raised:
        task.dispatch(load('Customer({"addresses": [{"city": 123456}]})'))
    assert "addresses.0.city has the error 'string_type'" in str(raised.value)
    assert "123456" not in str(raised.value)
    assert raised.value.__context__ is None


def test_spec_keeps_the_fields_that_were_passed():
    customer, seen = Customer(addresses=[Address()]), []
    with build_task(Customer, seen) as task:
        specs = [task.spec(customer)]
        customer.addresses[0].city = "Paris"
        Job.objects.dispatch_many(specs)
        run_jobs()
    assert seen[0].addresses == [Address()]


@pytest.mark.parametrize("names, is_kept", [("cba", True), ("ac", False)])
def test_deploy_matches_nested_fields_by_name(names, is_kept):
    def build(names):
        inner = pydantic.create_model("Inner", **dict.fromkeys(names, (int, 0)))
        return pydantic.create_model("Outer", items=(list[inner], ...))

    old, seen = build("ab"), []
    with build_task(old, seen) as task:
        task.dispatch(old(items=[{"a": 1, "b": 2}]))
    with build_task(build(names), seen):
        reasons = [each.reason for each in find_argument_mismatches("default")]
        run_jobs(raises=False)
    if is_kept:
        assert (reasons, dict(seen[0].items[0])) == ([], {"a": 1, "b": 2, "c": 0})
    else:
        assert seen == []
        assert "it has no field 'b'" in reasons[0]


def test_redact_function_gets_the_model():
    def redact(name, value):
        return value.model_copy(update={"city": "***"})

    with build_task(Address, [], redact=redact) as task:
        job = task.dispatch(Address(city="Paris", zip="75001")).job
        shown = task.options.redaction.redact_column("args", job.args)
    assert repr(shown) == "[Address({'city': '***', 'zip_code': '75001'})]"


def test_result_is_a_dict_unless_a_dataclass_holds_it():
    def function() -> tuple[Address, Delivery]:
        return Address(), Delivery(Address())

    with temporary_task(function, name="tests.own") as task:
        job = task.dispatch().job
        run_jobs()
        fields = {"city": "Berlin", "zip_code": None}
        assert job.wait(0) == (fields, Delivery(Address()))


def test_redact_function_gets_a_result_with_a_model_as_it_is_stored():
    def function() -> tuple[Address, int]:
        return Address(), 7

    def redact(name, value):
        return ["***", *value[1:]] if isinstance(value, list) else value

    job = run_task(function)
    with temporary_task(function, name=job.task, redact=redact) as task:
        assert task.options.redaction.redact_result(job.result) == ["***", 7]


def make_cleanup(name="dry_run", config=None, **options):
    namespace = {
        "__annotations__": {name: bool},
        name: pydantic.Field(False, **options),
    }
    return pydantic.dataclasses.dataclass(type("Cleanup", (), namespace), config=config)


@pytest.mark.parametrize(
    "changes, arrives",
    [
        ({}, True),
        ({"name": "only_report"}, False),
        ({"alias": "dryRun"}, False),
        ({"alias": "dryRun", "config": {"validate_by_name": True}}, True),
        ({"name": "only_report", "alias": "dry_run"}, True),
    ],
    ids=str,
)
def test_dataclass_never_drops_a_stored_field(changes, arrives):
    received = []

    def deploy(cls):
        def clean_up(options: cls):
            received.extend(vars(options).values())

        return temporary_task(clean_up, name="tests.own")

    with deploy(old := make_cleanup()) as task:
        task.dispatch(old(dry_run=True))
    with deploy(make_cleanup(**changes)):
        mismatches = str([*find_argument_mismatches("default")])
        run_jobs(raises=False)
    assert ("it has no field 'dry_run'" in mismatches) != arrives
    assert received == ([True] if arrives else [])
