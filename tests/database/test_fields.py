"""Tests that datetimes are stored as UTC under any settings and that JSON round-trips.

The test MariaDB server runs at +05:00, which exposes any time taken from the session's
clock.
"""

import datetime as dt
import time
import uuid
import weakref
from unittest import mock
from zoneinfo import ZoneInfo

import pytest
from django import forms
from django.conf import settings as django_settings
from django.core import serializers
from django.db import connection, connections, transaction
from django.db.models import Case, ExpressionWrapper, F, Max, Min, Value, When
from django.db.models.functions import Coalesce
from django.utils import timezone

from django_leasequeue.db import DatabaseNow
from django_leasequeue.db.timestamps import parse_db_datetime, preserve_fold
from django_leasequeue.fields import BrokenJSON, UTCDateTimeField
from django_leasequeue.jobs.steps.open_steps import advance_sleep
from django_leasequeue.jobs.steps.records import read_records
from django_leasequeue.models import Job, Step
from django_leasequeue.outcomes import RetryLater
from django_leasequeue.tasks.queue_selection import QueueSelection
from tests.support.factories import JobFactory
from tests.support.helpers import eventually, new_connection
from tests.support.job_rows import claim, renew
from tests.tasks import add

pytestmark = [pytest.mark.core, pytest.mark.server]

ST_JOHNS = ZoneInfo("America/St_Johns")
# In St. John's, 01:30 occurs twice on 2026-11-01, and 02:30 never occurs on 2026-03-08.
DST_REPEATED = [
    dt.datetime(2026, 11, 1, 4, 0, tzinfo=dt.UTC),
    dt.datetime(2026, 11, 1, 5, 0, tzinfo=dt.UTC),
]
DST_SKIPPED = [
    dt.datetime(2026, 3, 8, 5, 29, 59, 999999, tzinfo=dt.UTC),
    dt.datetime(2026, 3, 8, 5, 30, tzinfo=dt.UTC),
    dt.datetime(2026, 3, 8, 6, 0, tzinfo=dt.UTC),
]
INSTANTS = [
    dt.datetime(1971, 1, 1, 0, 0, 0, 1, tzinfo=dt.UTC),
    *DST_SKIPPED,
    dt.datetime(2026, 7, 1, 12, 0, 0, 123456, tzinfo=dt.UTC),
    *DST_REPEATED,
    dt.datetime(2100, 12, 31, 23, 59, 59, 999999, tzinfo=dt.UTC),
]


def _aware(settings):
    settings.USE_TZ = True


def _naive(settings):
    settings.USE_TZ = False
    preserve_fold(connection)  # The connection was opened with other settings.


def _zoned(settings):
    settings.USE_TZ = True
    _set_connection_time_zone("Asia/Kathmandu")


def _set_connection_time_zone(name):
    wrapper = connections["default"]
    wrapper.settings_dict["TIME_ZONE"] = name
    for cached in ("timezone", "timezone_name"):
        vars(wrapper).pop(cached, None)
    wrapper.ensure_timezone()


@pytest.fixture(params=[_aware, _naive, _zoned], ids=lambda choose: choose.__name__[1:])
def zone(request, settings):
    """Apply each time zone setup: USE_TZ on, USE_TZ off, and a database TIME_ZONE."""
    assert ST_JOHNS.key == settings.TIME_ZONE
    request.param(settings)
    yield request.param.__name__[1:]
    settings.USE_TZ = True
    _set_connection_time_zone(None)


@pytest.fixture
def jobs(zone):
    """Return a job for each of INSTANTS. The jobs are created in reverse order."""
    made = {at: JobFactory(run_at=at) for at in reversed(INSTANTS)}
    return [made[at] for at in INSTANTS]


def raw_datetime(column, job):
    """Return a datetime column as UTC text, bypassing Django's converters."""
    text = {
        "postgresql": f"TO_CHAR({column} AT TIME ZONE 'UTC', 'YYYY-MM-DD HH24:MI:SS.US')",
        "mysql": f"CAST({column} AS CHAR)",
        # Concatenate, because the driver would convert the bare column to a datetime.
        "sqlite": f"{column} || ''",
    }[connection.vendor]
    with connection.cursor() as cursor:
        cursor.execute(f"SELECT {text} FROM leasequeue_job WHERE id = %s", [job.pk])
        [value] = cursor.fetchone()
    return value


def database_now():
    now = ExpressionWrapper(DatabaseNow(), UTCDateTimeField())
    job = Job.objects.first() or JobFactory()
    return Job.objects.filter(pk=job.pk).values_list(now, flat=True)[0]


# --- Storing datetimes


def test_mariadb_server_time_zone_is_not_utc():
    """The tests below are meaningful on MariaDB only if its time zone isn't UTC."""
    if django_settings.DATABASE != "mariadb":
        pytest.skip("Only the MariaDB test server has a time zone other than UTC")
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT ROUND(TIMESTAMPDIFF(MINUTE, UTC_TIMESTAMP(), NOW()) / 60)"
        )
        assert cursor.fetchone() == (5,)


def test_stored_as_utc(jobs):
    for at, job in zip(INSTANTS, jobs, strict=True):
        assert raw_datetime("run_at", job) == at.strftime("%Y-%m-%d %H:%M:%S.%f")


def test_read_as_aware_utc(jobs):
    """Instances and values_list() return aware UTC datetimes, also after a full save()."""
    for at, job in zip(INSTANTS, jobs, strict=True):
        job = Job.objects.get(pk=job.pk)
        assert job.run_at == at
        assert job.run_at.tzinfo is dt.UTC
        job.save(update_fields=["run_at"])
        [value] = Job.objects.filter(pk=job.pk).values_list("run_at", flat=True)
        assert (value, value.tzinfo) == (at, dt.UTC)
    assert [job.run_at for job in Job.objects.order_by("run_at")] == INSTANTS


@pytest.mark.parametrize(
    "write", ["update", "save", "bulk_create", "bulk_update", "case"]
)
def test_every_write_method_stores_utc(zone, write):
    """Local datetimes are converted correctly in both occurrences of the repeated hour."""
    for at in DST_REPEATED:
        local = at.astimezone(ST_JOHNS)
        job = JobFactory()
        rows = Job.objects.filter(pk=job.pk)
        if write == "update":
            rows.update(run_at=local)
        elif write == "save":
            job.run_at = local
            job.save(update_fields=["run_at"])
        elif write == "bulk_create":
            [job] = Job.objects.bulk_create(
                [Job(task="t", run_at=local, created_at=DatabaseNow())]
            )
            job = Job.objects.latest("id")
        elif write == "bulk_update":
            job.run_at = local
            Job.objects.bulk_update([job], ["run_at"])
        else:
            other = Value(at - dt.timedelta(days=1), output_field=UTCDateTimeField())
            this = Value(local, output_field=UTCDateTimeField())
            rows.update(run_at=Case(When(task="", then=other), default=this))
        assert raw_datetime("run_at", job) == at.strftime("%Y-%m-%d %H:%M:%S.%f")


@pytest.mark.skipif(connection.vendor != "postgresql", reason="PostgreSQL only")
@pytest.mark.parametrize("use_tz", [True, False])
def test_repeated_hour_is_read_from_a_session_in_local_time(settings, use_tz):
    settings.USE_TZ = use_tz
    with new_connection() as local:
        local.settings_dict["TIME_ZONE"] = ST_JOHNS.key if use_tz else None
        with local.cursor() as cursor:
            cursor.execute("SELECT %s, %s", DST_REPEATED)
            values = cursor.fetchone()
    assert [parse_db_datetime(value, local) for value in values] == DST_REPEATED
    settings.USE_TZ = True


@pytest.mark.skipif(connection.Database.__name__ != "psycopg2", reason="psycopg2 only")
def test_repeated_hour_is_read_through_a_connection_proxy():
    """django-db-connection-pool gives Django a proxy that forwards attributes."""
    with new_connection() as local:
        local.settings_dict["TIME_ZONE"] = ST_JOHNS.key
        with local.cursor() as cursor:
            local.connection.string_types.clear()
            with mock.patch.object(
                local, "connection", weakref.proxy(local.connection)
            ):
                preserve_fold(local)
            cursor.execute("SELECT %s, %s", DST_REPEATED)
            assert [value.fold for value in cursor.fetchone()] == [0, 1]


def test_naive_times(settings):
    """Naive datetimes are rejected with USE_TZ, and otherwise interpreted in TIME_ZONE."""
    naive = DST_REPEATED[1].astimezone(ST_JOHNS).replace(tzinfo=None)
    assert naive.fold == 1
    with pytest.raises(ValueError, match="has no time zone"), transaction.atomic():
        JobFactory(run_at=naive)
    with pytest.raises(ValueError, match="has no time zone"):
        Job.objects.filter(run_at__lt=naive)
    settings.USE_TZ = False
    job = JobFactory(run_at=naive)
    assert raw_datetime("run_at", job) == "2026-11-01 05:00:00.000000"
    assert Job.objects.get(run_at=naive) == job
    assert not Job.objects.filter(run_at=naive.replace(fold=0))
    settings.USE_TZ = True


# --- Querying datetimes


def run_ats_matching(**lookup):
    return [job.run_at for job in Job.objects.filter(**lookup).order_by("run_at")]


def test_lookups(jobs):
    """Lookups compare instants, whatever time zone the value is in."""
    for index, at in enumerate(INSTANTS):
        local = at.astimezone(ST_JOHNS)
        assert run_ats_matching(run_at=local) == [at]
        assert run_ats_matching(run_at__lt=local) == INSTANTS[:index]
        assert run_ats_matching(run_at__lte=local) == INSTANTS[: index + 1]
        assert run_ats_matching(run_at__gt=local) == INSTANTS[index + 1 :]
        assert run_ats_matching(run_at__gte=local) == INSTANTS[index:]
    first, second = (at.astimezone(ST_JOHNS) for at in DST_REPEATED)
    assert run_ats_matching(run_at__in=[first, second]) == DST_REPEATED
    assert run_ats_matching(run_at__range=(first, second)) == DST_REPEATED
    assert run_ats_matching(run_at__isnull=True) == []


def test_columns_and_expressions(jobs):
    """Comparisons work between columns and with datetimes computed by the database."""
    Job.objects.update(
        created_at=F("run_at"), started_at=Coalesce("started_at", "run_at")
    )
    assert Job.objects.filter(
        created_at=F("run_at"), started_at=F("run_at")
    ).count() == len(INSTANTS)
    ends = Job.objects.aggregate(Min("started_at"), Max("run_at"))
    assert list(ends.values()) == [INSTANTS[0], INSTANTS[-1]]
    assert {at.tzinfo for at in ends.values()} == {dt.UTC}
    # Compare datetimes generated by the database with those written by Python.
    assert (
        run_ats_matching(run_at__lte=DatabaseNow())
        + run_ats_matching(run_at__gt=DatabaseNow())
        == INSTANTS
    )
    assert (
        run_ats_matching(run_at__lt=DatabaseNow(timedelta_to(INSTANTS[4])))
        == INSTANTS[:4]
    )


def timedelta_to(at):
    """Return the interval from the database's current time to `at`, less a minute."""
    return at - database_now() - dt.timedelta(minutes=1)


# --- datetime.min and datetime.max

DAY = dt.timedelta(days=1)
EXTREME_DATETIMES = [
    dt.datetime.min.replace(tzinfo=dt.UTC),
    dt.datetime.max.replace(tzinfo=dt.UTC),
]


@pytest.fixture(params=["Pacific/Kiritimati", "Pacific/Pago_Pago"])
def far_zone(request, settings):
    """Set TIME_ZONE to a zone far east or far west of UTC."""
    settings.TIME_ZONE = request.param
    yield ZoneInfo(request.param)
    settings.USE_TZ, settings.TIME_ZONE = True, ST_JOHNS.key
    _set_connection_time_zone(None)


@pytest.mark.parametrize("use_tz", [True, False])
def test_min_and_max_datetimes(far_zone, settings, use_tz):
    """Extremes are stored as given, but clamped on reading so that any zone can convert them.

    Otherwise, one such row would break a query for all the others.
    """
    settings.USE_TZ = use_tz
    _set_connection_time_zone(far_zone.key if use_tz else None)
    made = [add.using(run_at=end).dispatch(1, 2).job for end in EXTREME_DATETIMES]
    assert [raw_datetime("run_at", job)[:10] for job in made] == [
        "0001-01-01",
        "9999-12-31",
    ]
    read = [job.run_at for job in Job.objects.order_by("run_at")]
    assert read == [EXTREME_DATETIMES[0] + DAY, EXTREME_DATETIMES[1] - DAY]
    for at in read:
        assert timezone.localtime(at, dt.timezone(DAY - dt.timedelta(minutes=1)))
        assert timezone.localtime(at, dt.timezone(dt.timedelta(minutes=1) - DAY))
    assert list(Job.objects.aggregate(Min("run_at"), Max("run_at")).values()) == read
    assert [claimed.id for claimed in claim()] == [made[0].pk]


@pytest.mark.parametrize("use_tz", [True, False])
def test_run_reads_sleeps_until_min_and_max_datetimes(far_zone, settings, use_tz):
    settings.USE_TZ = use_tz
    _set_connection_time_zone(far_zone.key if use_tz else None)
    JobFactory()
    [job] = claim()
    for number, end in enumerate(EXTREME_DATETIMES):
        assert advance_sleep(Job.objects.all(), job, f"sleep:{number}", end)
    read = [record.wake_at for record in read_records(Job.objects.all(), job, "")]
    assert read == [EXTREME_DATETIMES[0] + DAY, EXTREME_DATETIMES[1] - DAY]


def test_run_reads_the_times_of_its_steps(zone):
    JobFactory()
    [job] = claim()
    for number, at in enumerate(INSTANTS):
        assert advance_sleep(Job.objects.all(), job, f"sleep:{number}", at)
    Step.objects.update(signalled_at=F("wake_at"), ended_at=F("wake_at"))
    records = read_records(Job.objects.all(), job, "")
    read = [(each.wake_at, each.signalled_at, each.ended_at) for each in records]
    assert read == [(at, at, at) for at in INSTANTS]


def test_naive_min_and_max_datetimes(far_zone, settings):
    """Without USE_TZ, datetime.min and datetime.max bound all other values in any zone."""
    settings.USE_TZ = False
    _set_connection_time_zone(None)
    job = JobFactory()
    always = [end.replace(tzinfo=None) for end in EXTREME_DATETIMES]
    assert Job.objects.get(run_at__range=always) == job
    assert Job.objects.get(run_at__range=[end.isoformat() for end in always]) == job


# --- The database's clock


@pytest.mark.parametrize(
    "delta",
    [
        0,
        1.5,
        -90,
        0.000001,
        -0.25,
        dt.timedelta(days=400, microseconds=1),
        dt.timedelta(days=-3650),
    ],
)
def test_database_now_with_offset(zone, delta):
    """The offset is exact, except on SQLite, where it's accurate to a millisecond."""
    field = UTCDateTimeField()
    job = JobFactory()
    [(now, then)] = Job.objects.filter(pk=job.pk).values_list(
        ExpressionWrapper(DatabaseNow(), field),
        ExpressionWrapper(DatabaseNow(delta), field),
    )
    expected = delta if isinstance(delta, dt.timedelta) else dt.timedelta(seconds=delta)
    exact = dt.timedelta(milliseconds=1 if connection.vendor == "sqlite" else 0)
    assert abs(then - now - expected) <= exact
    # The expression also works as the value of a column.
    Job.objects.filter(pk=job.pk).update(
        run_at=DatabaseNow(delta), created_at=DatabaseNow()
    )
    job = Job.objects.get(pk=job.pk)
    assert abs(job.run_at - job.created_at - expected) <= exact
    assert len(raw_datetime("run_at", job)) == len("2026-11-01 04:00:00.000000")


def test_now_is_utc(zone):
    """The test servers share this machine's clock, so a wrong zone is off by 30+ minutes."""
    now = dt.datetime.now(dt.UTC)
    assert abs(database_now() - now) < dt.timedelta(minutes=15)
    job = JobFactory(run_at=DatabaseNow())
    assert raw_datetime("run_at", job)[:11] in {
        at.strftime("%Y-%m-%d ") for at in (now, dt.datetime.now(dt.UTC))
    }
    assert abs(job.run_at - now) < dt.timedelta(minutes=15)


def test_now_advances_within_transaction(zone):
    """A lease taken late in a transaction must not count from the transaction's start."""
    assert connection.in_atomic_block
    first = database_now()
    eventually(lambda: database_now() > first)


def test_delay_uses_database_clock(zone, monkeypatch):
    """A delay is correct even if the dispatching server's clock is wrong."""
    for off in (-3600, 3600):
        real = time.time()
        monkeypatch.setattr(time, "time", lambda at=real + off: at)
        wrong = dt.datetime.now(dt.UTC) + dt.timedelta(seconds=off)
        monkeypatch.setattr(timezone, "now", lambda at=wrong: at)
        job, _ = add.using(delay=30).dispatch(1, 2)
        job = Job.objects.get(pk=job.pk)
        assert job.run_at - job.created_at == dt.timedelta(seconds=30)
        assert claim() == []
        Job.objects.update(run_at=F("created_at"))
        assert [claimed.id for claimed in claim()] == [job.pk]
        monkeypatch.undo()


def test_job_lifecycle_times(zone, settings):
    """A job is due, claimed, renewed, settled and due again at the right times."""
    settings.LEASEQUEUE = {"LEASE": 60, "SAFETY_BUFFER": 6}
    due, _ = add.dispatch(1, 2)
    add.using(delay=3600).dispatch(1, 2)
    add.using(run_at=database_now() + dt.timedelta(hours=1)).dispatch(1, 2)
    [claimed] = claim()
    assert claimed.id == due.pk
    job = Job.objects.get(pk=due.pk)
    lease = job.processing_until - job.last_attempted_at
    # If the row is read before it's updated, the lease starts at the UPDATE and so ends
    # a little later.
    assert 60 <= lease.total_seconds() < 72
    assert claimed.claimed_at == job.started_at == job.last_attempted_at
    assert renew(claimed.token).renewed == {due.pk}
    assert not Job.objects.expired()
    [settled] = Job.objects.settle([(claimed, RetryLater(dt.timedelta(hours=2), {}))])
    assert settled.write_status.value == "written"
    assert Job.objects.due().count() == 0
    wait = Job.objects.claim(QueueSelection(), 1, uuid.uuid4(), "w").seconds_until_due
    assert 3000 < wait <= 3600


# --- Forms and serialization


class JobForm(forms.ModelForm):
    class Meta:
        model = Job
        fields = ["run_at"]
        # Use minute precision, as a user would type it.
        widgets = {"run_at": forms.DateTimeInput(format="%Y-%m-%d %H:%M")}


def test_form_shows_and_takes_local_time():
    """Resubmitting a form unchanged keeps the value, outside the repeated DST hour."""
    at = dt.datetime(2026, 7, 1, 12, 0, tzinfo=dt.UTC)
    job = JobFactory(run_at=at)
    form = JobForm(instance=job)
    assert 'value="2026-07-01 09:30"' in str(form["run_at"])
    form = JobForm({"run_at": "2026-07-01 09:30"}, instance=job)
    assert form.save(commit=False).run_at == at
    job.save(update_fields=["run_at"])
    assert raw_datetime("run_at", job) == "2026-07-01 12:00:00.000000"


@pytest.mark.parametrize("form", ["json", "python"])
def test_dump_and_load(zone, form):
    """A row survives serialization, to the millisecond precision of Django's JSON."""
    job = JobFactory(
        failed=True,
        keyed=True,
        run_at=DST_REPEATED[1],
        args=[1, "é", {"b": None}],
        kwargs={"x": 1e22},
        meta={"by": "ann"},
    )
    before = Job.objects.filter(pk=job.pk).values().get()
    dumped = serializers.serialize(form, Job.objects.filter(pk=job.pk))
    job.delete()
    for loaded in serializers.deserialize(form, dumped):
        loaded.save()
    after = Job.objects.filter(pk=before["id"]).values().get()
    for name, value in before.items():
        if isinstance(value, dt.datetime):
            assert abs(after[name] - value) < dt.timedelta(milliseconds=1), name
        else:
            assert after[name] == value, name


# --- JSON


@pytest.mark.parametrize(
    "value",
    [
        [],
        {},
        "",
        "null",
        False,
        0,
        -0.0,
        0.1,
        1e22,
        2**70,
        -(2**63),
        {"b": 1, "a": {"d": [], "c": [None, True]}},
        "á\u0301 \N{GRINNING FACE} \\ ' \" % \n\r\t\x1f \u2028 </script>",
        ["%s", "{}", ":x", "\\u0000 is only text"],
    ],
    ids=repr,
)
def test_json_round_trips(value):
    """The value, type and key order are preserved, and an exact lookup finds the value."""
    job = JobFactory(result=value, args=[value])
    job = Job.objects.get(pk=job.pk)
    for loaded in (job.result, job.args[0]):
        assert repr(loaded) == repr(value)
    assert Job.objects.get(result=value) == job
    assert raw_text("result", job).isascii()


def raw_text(column, job):
    with connection.cursor() as cursor:
        cursor.execute(f"SELECT {column} FROM leasequeue_job WHERE id = %s", [job.pk])
        return cursor.fetchone()[0]


def test_none_is_stored_as_null():
    job = JobFactory(result=None)
    assert raw_text("result", job) is None
    assert Job.objects.get(result__isnull=True) == job


@pytest.mark.parametrize("text", ["", "{'a': 1}", "NaN", "[" * 100_000, "\\"])
def test_invalid_json_affects_only_its_row(text):
    """Other rows can still be read, and saving the broken row preserves its text."""
    whole = JobFactory()
    job = JobFactory()
    with connection.cursor() as cursor:
        cursor.execute(
            "UPDATE leasequeue_job SET errors = %s WHERE id = %s", [text, job.pk]
        )
    read = {row.pk: row for row in Job.objects.all()}
    assert read[whole.pk].errors == []
    assert type(read[job.pk].errors) is BrokenJSON
    assert read[job.pk].errors == text
    read[job.pk].save(update_fields=["errors"])
    assert raw_text("errors", job) == text


def test_large_json_value():
    """A result of the default maximum size is stored intact."""
    value = "x" * (1024 * 1024 - 2)
    job = JobFactory(result=value)
    assert Job.objects.get(pk=job.pk).result == value
