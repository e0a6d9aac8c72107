"""A result that wasn't stored raises for its readers, while its row can still be handled."""

import copy
import json
from io import StringIO

import pytest
from django.core import serializers
from django.core.management import call_command
from django.forms import model_to_dict

from django_leasequeue.exceptions import ResultNotStored
from django_leasequeue.models import Job
from django_leasequeue.testing import run_jobs
from tests.support.job_rows import temporary_task

pytestmark = pytest.mark.django_db


@pytest.fixture
def ended():
    return []


@pytest.fixture
def task(ended):
    def find(is_blocked):
        return {"ann@example.com"} if is_blocked else None

    with temporary_task(find, name="tests.find", on_success=ended.append) as task:
        yield task


@pytest.fixture
def job(task):
    task.dispatch(True)
    [run] = run_jobs()
    return run.job


def assert_lost(holder):
    with pytest.raises(ResultNotStored, match="of type set"):
        holder.result  # noqa: B018


def test_reading_the_result_raises(job):
    assert job.status == "succeeded"
    jobs = Job.objects.all()
    for loaded in (jobs.get(), jobs.only("result").get(), jobs.defer("result").get()):
        assert_lost(loaded)
        assert_lost(copy.deepcopy(loaded))


@pytest.mark.parametrize("fields", [None, ["status", "result"]])
def test_refresh_succeeds_and_the_read_raises(task, fields):
    job = Job.objects.get(pk=task.dispatch(True).job.pk)
    assert job.result is None
    run_jobs()
    job.refresh_from_db(fields=fields)
    assert_lost(job)


def test_callback_is_called_and_its_read_raises(job, ended):
    assert_lost(ended[0])
    assert "of type set" in ended[0].problem and ended[0].problem in repr(ended[0])


def test_none_is_a_result_like_any_other(task, ended, django_assert_num_queries):
    task.dispatch(False)
    run_jobs()
    job = Job.objects.get()
    with django_assert_num_queries(0):
        assert (job.result, ended[0].result) == (None, None)


def test_loss_in_an_earlier_round_does_not_count(job):
    job.retry(keep_steps=False)
    assert job.result is None
    Job.objects.all().change(args=[False])
    run_jobs()
    assert job.wait(0) is None


@pytest.mark.parametrize("format", ["json", "xml"])
def test_row_can_be_dumped_and_loaded(job, format):
    [loaded] = serializers.deserialize(format, serializers.serialize(format, [job]))
    loaded.save()
    Job.objects.all().delete()
    next(serializers.deserialize(format, serializers.serialize(format, [job]))).save()
    assert_lost(Job.objects.get())


def test_row_can_be_saved_and_shown(job):
    job.save(update_fields=["result"])
    assert model_to_dict(job)["result"] is None
    call_command("jobs", "show", job.pk, "--json", stdout=(out := StringIO()))
    assert json.loads(out.getvalue())["result"] is None
    call_command("jobs", "show", job.pk, stdout=(out := StringIO()))
    assert "Its result could not be stored." in out.getvalue()
