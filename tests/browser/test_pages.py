"""Open every admin page in a real browser, under a strict Content-Security-Policy."""

import pytest
from django.contrib.admin.models import LogEntry

from django_leasequeue.models import Job, Schedule, StackRequest
from django_leasequeue.states import Status
from tests.browser import markup_rows
from tests.browser.custom_admin_site import ROOT
from tests.browser.pages import get_linked_paths
from tests.support.factories import JobFactory
from tests.support.helpers import eventually
from tests.support.scheduling import create_schedule

ADMIN = "/admin/"
use_custom_admin_site = pytest.mark.urls("tests.browser.custom_admin_site")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("root", "max_per_model"),
    [
        (ADMIN, 8),
        # This project has only a custom AdminSite in its URLs.
        pytest.param(ROOT, 1, marks=use_custom_admin_site),
    ],
)
def test_no_page_has_a_csp_violation_or_a_missing_file(
    visitor, admin_client, root, max_per_model
):
    """Markup stored in the rows must also be escaped, and never executed."""
    markup_rows.create_rows()
    paths = get_linked_paths(admin_client, root, max_per_model)
    assert len(paths) > 10
    for path in paths:
        visitor.open(path)
        assert visitor.run("return window.ran") is None, path
        assert not visitor.all("img[src=x]"), path


def test_stored_markup_is_displayed_as_text(visitor):
    """Values that look like markup are shown in full rather than stripped."""
    job = markup_rows.create_rows().filter(status=Status.FAILED).get()
    visitor.open(f"/admin/leasequeue/job/{job.pk}/change/")
    visitor.run(
        "for (const one of document.querySelectorAll('details')) one.open = true"
    )
    page_text = visitor.text()
    for text in (markup_rows.MARKUP + "wide" * 60, f"File {markup_rows.MARKUP}"):
        assert text in page_text, text


def test_only_dangerous_confirmations_are_red(visitor):
    job, colours = JobFactory(failed=True), {}
    for action in "retry", "resume", "start_over", "remove":
        visitor.open(f"/admin/leasequeue/job/{job.pk}/{action}/")
        [button] = visitor.all("#content input[type=submit]")
        colours[action] = button.value_of_css_property("background-color")
    assert colours["retry"] == colours["resume"] != colours["remove"]
    assert colours["start_over"] == colours["remove"]


def test_schedule_is_run_and_paused_from_its_page(visitor):
    """The Enter key must still save the form, although these buttons come first."""
    schedule = create_schedule()
    visitor.open(f"/admin/leasequeue/schedule/{schedule.pk}/change/")
    for action, message in (
        ("run_now", "was dispatched"),
        ("pause", "1 schedule paused"),
    ):
        visitor.click(f"button[value={action}]")
        eventually(lambda message=message: message in visitor.text())
        visitor.assert_no_errors(action)
    assert visitor.all("button[value=resume]")
    visitor.all("#id_limit")[0].send_keys("5\n")
    eventually(lambda: "was changed successfully" in visitor.text())
    assert (Job.objects.count(), Schedule.objects.get().limit) == (1, 5)


@use_custom_admin_site
@pytest.mark.slow
def test_jobs_are_cancelled_from_the_list_once_confirmed(visitor):
    """This uses the admin's "select all" script, on a custom AdminSite."""
    JobFactory.create_batch(3)
    JobFactory(succeeded=True)
    visitor.open(f"{ROOT}leasequeue/job/")
    visitor.click("#action-toggle")
    visitor.click("select[name=action] option[value=cancel]")
    visitor.click("button[name=index]")
    eventually(lambda: "already finished" in visitor.text())
    visitor.assert_no_errors("the question")
    visitor.click("#content input[type=submit]")
    eventually(lambda: "3 jobs were cancelled" in visitor.text())
    visitor.assert_no_errors("the answer")
    assert Job.objects.filter(status=Status.CANCELLED).count() == 3
    assert LogEntry.objects.count() == 3


@use_custom_admin_site
def test_task_can_be_started(visitor):
    visitor.open(f"{ROOT}leasequeue/job/dispatch/")
    visitor.click("a[href$='task=tests.tasks.add']")
    eventually(lambda: visitor.all("#id_arg-a"))
    visitor.type("#id_arg-a", "1")
    visitor.type("#id_arg-b", "2")
    visitor.click("#content summary")
    visitor.type("#id_queue", "mail")
    visitor.click("#content input[type=submit]")
    eventually(lambda: "was dispatched" in visitor.text())
    visitor.assert_no_errors("the new job")
    job = Job.objects.get()
    assert (job.args, job.queue) == ([1, 2], "mail")


def test_schedule_can_be_created(visitor):
    """The form works with the admin's date widgets, and the next page lists upcoming ticks."""
    visitor.open("/admin/leasequeue/schedule/add/")
    for name, text in (
        ("name", "nightly"),
        ("task", "tests.tasks.add"),
        ("expression", "30 2 * * *"),
    ):
        visitor.type(f"#id_{name}", text)
    visitor.type("#id_args", "[1, 2]")
    visitor.click("input[name=_save]")
    eventually(lambda: "its next ticks are listed below" in visitor.text())
    visitor.assert_no_errors("the new schedule")
    assert len(visitor.all(".field-next_firings tbody tr")) == 20


@use_custom_admin_site
def test_stack_page_reloads_until_the_worker_replies(visitor):
    job = JobFactory(leased=True)
    visitor.open(f"{ROOT}leasequeue/job/{job.pk}/change/")
    visitor.click(".leasequeue-tool button")
    eventually(lambda: visitor.all(".leasequeue-stack [role=status]"))
    StackRequest.objects.update(
        reply={"stack": "in charge", "keeps_log": True, "log": {}}
    )
    eventually(lambda: visitor.all(".leasequeue-stack pre"))
    assert "in charge" in visitor.text()
    visitor.assert_no_errors("the stack")
