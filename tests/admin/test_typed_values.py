"""The admin shows, finds and edits typed arguments without losing their types."""

from decimal import Decimal
from html import unescape

import pytest

from django_leasequeue.models import Schedule
from django_leasequeue.testing import run_jobs
from tests.admin.actions.test_job_actions import change_form_data
from tests.admin.pages import JOBS, get_job_page, page, search_results
from tests.admin.schedules.test_schedule_admin import (
    add_schedule,
    schedule_form_data,
    schedule_url,
)
from tests.support.job_rows import row, temporary_task
from tests.support.typed_values import ID, Action, Color, OldAction, deploy
from tests.tasks import add


@pytest.fixture
def paint():
    def function(id, color: Color):
        return [Decimal("1.10")]

    with temporary_task(function, name="tests.paint") as task:
        yield task


def test_job_is_shown_and_found(admin_client, paint):
    job = paint.dispatch(ID, Color.RED).job
    paint.dispatch(1, Color.BLUE)
    run_jobs()
    html = unescape(get_job_page(admin_client, job))
    for text in (f'"id": UUID("{ID}")', '"color": Color("red")', 'Decimal("1.10")'):
        assert text in html
    assert "not valid JSON" not in html
    for term in (str(ID), str(ID)[:8], f"args.id:{ID}", "args.color:red"):
        assert list(search_results(admin_client, term)) == [job], term


def test_job_whose_result_was_not_stored_is_shown(admin_client):
    with temporary_task(lambda: {7}, name="tests.lost") as task:
        job = task.dispatch().job
        run_jobs()
        html = get_job_page(admin_client, job)
        assert task.name in page(admin_client, JOBS)
    assert "[not stored]" in html and "of type set" in html


def test_redact_function_may_return_typed_values(admin_client):
    with temporary_task(
        lambda id, price: None,
        name="tests.redacted",
        redact=lambda name, value: "…" if name == "id" else value,
    ) as task:
        job = task.dispatch(ID, Decimal("1.10")).job
        html = unescape(get_job_page(admin_client, job))
    assert 'Decimal("1.10")' in html and str(ID) not in html


def test_change_form_keeps_a_member_that_was_renumbered(admin_client):
    with deploy(OldAction) as task:
        job = task.dispatch(OldAction.ARCHIVE).job
    with deploy(Action):
        url = f"{JOBS}{job.pk}/modify/"
        form = change_form_data(page(admin_client, url), kwargs='{"note": 1}')
        admin_client.post(url, form)
        assert run_jobs()[0].job.result == "<Action.ARCHIVE: 1>"
    assert row(job)["kwargs"] == {"note": 1}


def test_name_of_a_redacted_member_is_hidden(admin_client):
    with deploy(Action, redact=["value"]) as task:
        job = task.dispatch(Action.DELETE).job
        html = get_job_page(admin_client, job)
    assert "DELETE" not in html and "Action(2)" not in html


def test_change_form_keeps_types(admin_client, paint):
    job = paint.dispatch(ID, color=Color.RED).job
    url = f"{JOBS}{job.pk}/modify/"
    html = page(admin_client, url)
    admin_client.post(url, change_form_data(html, kwargs='{"color": Color("blue")}'))
    expected = repr([ID]), "{'color': Color('blue')}"
    assert (repr(row(job)["args"]), repr(row(job)["kwargs"])) == expected
    for changed, message in (
        ({"args": '[UUID("x")]'}, "at line 1, column 2. Enter a valid JSON."),
        ({"kwargs": '{"color": Color("green")}'}, "must be Color("),
    ):
        response = admin_client.post(url, change_form_data(html, **changed))
        assert message in response.content.decode()


def test_schedule_form_keeps_types(admin_client):
    args = '[Decimal("1.10"), 2]'
    add_schedule(admin_client, args=args)
    schedule = Schedule.objects.get(task=add.options.name)
    assert args in unescape(page(admin_client, schedule_url(schedule)))
    assert repr(schedule.args) == "[Decimal('1.10'), 2]"
    admin_client.post(schedule_url(schedule), schedule_form_data(args='["1.10", 2]'))
    assert Schedule.objects.get().args == ["1.10", 2]
    data = schedule_form_data(args='[Decimal("1.10") 2]')
    response = admin_client.post(schedule_url(schedule), data)
    assert "a mistake at line 1, column 18." in response.content.decode()
