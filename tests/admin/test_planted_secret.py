"""Plant a secret in every kind of row, and look for it wherever the package shows anything."""

import logging
import re
from collections import deque
from contextlib import suppress
from html import unescape
from io import StringIO
from urllib.parse import parse_qs, urljoin, urlsplit

import pytest
from django.contrib import admin
from django.core.management import CommandError, call_command, get_commands
from django.db import transaction
from django.urls import include, path, resolve

from django_leasequeue import Cancel, Dedup, Rate, every
from django_leasequeue.admin import register_pages
from django_leasequeue.backoff import Fixed
from django_leasequeue.management.commands.jobs import SUBCOMMANDS
from django_leasequeue.models import Job, Queue, Schedule, Worker
from django_leasequeue.testing import run_jobs
from tests.admin.pages import JOBS, search_results
from tests.support.factories import make_worker
from tests.support.job_rows import claim, temporary_task

pytestmark = pytest.mark.urls(__name__)

register_pages(site := admin.AdminSite())
urlpatterns = [
    path("admin/", site.urls),
    path("queue/", include("django_leasequeue.urls")),
]

SECRET = "k7Qx92mfZr41pLw8"
OPTIONS = {
    "takes_context": True,
    "max_attempts": 2,
    "backoff": Fixed(3600),
    "concurrency": "user:{ending}",
    "rate": Rate("api", 1000, per=1),
    "retention": {"succeeded": 3600},
}
ENDINGS = ("succeed", "fail", "retry", "cancel", "wait", "group")
# The arguments of the commands that need some, apart from a job's id.
COMMAND_LINES = {
    "dispatch": [["sign_in", "--kwargs", f'{{"token": "{SECRET}"}}']],
    "group": [["logins"]],
    "signal": [[1, "approval"]],
    "schedules": [["list"], ["run", "hourly"], ["pause", "hourly"]],
    "pausequeue": [["default"]],
    "resumequeue": [["default"]],
}


def refuse(token):
    raise ConnectionError(f"GET /login?token={token} was refused")


def sign_in(context, ending, token):
    logging.getLogger("shop").warning("Signing in with %s", token)
    context.progress(1, 2, f"Sending {token}")
    context.step("link", lambda: f"/login/{token}/")
    with suppress(ConnectionError):
        context.step("first try", refuse, token)
    context.step("second try", lambda: None)
    match ending:
        case "succeed":
            return {"link": f"/login/{token}/"}
        case "cancel":
            raise Cancel(f"{token} has expired")
        case "wait":
            return context.wait_for("approval", timeout=3600)
    try:
        refuse(token)
    except ConnectionError as error:
        error.add_note(f"The token was {token}.")
        if ending == "group":
            raise ExceptionGroup("Nobody signed in", [error]) from None
        raise ValueError(f"Bad token {token}") from error


def plant_jobs(task):
    """Create a job for each ending, a changed one and a follower, and run them."""
    for ending in ENDINGS:
        attempts = 2 if ending == "retry" else 1
        job = task.using(group="logins", max_attempts=attempts).dispatch(ending, SECRET)
    task.using(after=job.job).dispatch("follow", token=SECRET)
    changed = task.using(delay=3600).dispatch("later", SECRET).job
    Job.objects.filter(pk=changed.pk).change(args=["changed", SECRET], kwargs={})
    run_jobs(raises=False)


@pytest.fixture
def planted(db, settings):
    """Plant the secret. The task gets `redact` last, so that no stored text lacks the secret."""
    settings.LEASEQUEUE = {"LOG_RECORDS": 5}
    factory = logging.getLogRecordFactory()
    with temporary_task(sign_in, name="sign_in", **OPTIONS) as task:
        plant_jobs(task)
    logging.setLogRecordFactory(factory)
    with temporary_task(sign_in, name="sign_in", redact="token", **OPTIONS) as task:
        rerun = task.using(dedup=Dedup("login", debounce=True), concurrency="one")
        rerun.dispatch("run", SECRET)
        make_worker(name=claim(1)[0] and Job.objects.running().get().worker)
        rerun.dispatch("rerun", SECRET)
        Queue.objects.pause("mail")
        Schedule.objects.put("hourly", task, every(hours=1, args=["tick", SECRET]))
        Schedule.objects.all().run_now()
        yield


def get_patterns():
    """Return the names and routes of the package's admin pages."""
    return [
        (pattern.name, f"/admin/leasequeue/{model._meta.model_name}/{pattern.pattern}")
        for model in (Job, Queue, Schedule, Worker)
        for pattern in site.get_model_admin(model).get_urls()
    ]


def get_start_urls():
    """Yield the index, and each route with each row, since not every page is linked."""
    yield "/admin/"
    for _, route in get_patterns():
        name = route.split("/")[3]
        model = next(m for m in site._registry if m._meta.model_name == name)
        for pk in model.objects.values_list("pk", flat=True):
            yield re.sub("<.*>", str(pk), route)


def walk_admin(client):
    """Yield the URL and the response of each page that a URL or a link leads to."""
    waiting, seen = deque(get_start_urls()), set()
    while waiting:
        url = urlsplit(waiting.popleft())
        # Of the endless combinations of a list's filters, try each filter once.
        names = frozenset(parse_qs(url.query))
        is_combined = any(
            path == url.path and other and other < names for path, other in seen
        )
        if (url.path, names) in seen or is_combined:
            continue
        seen.add((url.path, names))
        response = client.get(url.geturl())
        yield url.geturl(), response
        for link in re.findall(r'href="([^"#]+)"', response.text):
            if (link := urljoin(url.geturl(), unescape(link))).startswith(
                "/admin/lease"
            ):
                waiting.append(link)


def get_confirmations(client):
    """Yield each action's page for all jobs."""
    ids = list(Job.objects.values_list("pk", flat=True))
    for name, _ in client.get(JOBS).context["action_form"].fields["action"].choices[1:]:
        data = {"action": name, "_selected_action": ids, "index": 0}
        yield f"action {name}", client.post(JOBS, data, follow=True)


def run_command(*words):
    """Return what a command prints, and undo its changes."""
    output = StringIO()
    with transaction.atomic():
        try:
            call_command(*map(str, words), stdout=output, stderr=output)
        except (CommandError, SystemExit) as error:
            output.write(str(error))
        transaction.set_rollback(True)
    return output.getvalue()


def get_command_lines():
    """Yield each command, with and without the ids of jobs."""
    ids = list(Job.objects.values_list("pk", flat=True))
    failed = Job.objects.filter(status="failed").latest("pk").pk
    for name in SUBCOMMANDS:
        each = [[pk] for pk in ids] if name in ("show", "why") else [[], [failed], ids]
        for words in COMMAND_LINES.get(name, each):
            yield ["jobs", name, *words]
            yield ["jobs", name, *words, "--json"]
    for name, app in get_commands().items():
        if app == "django_leasequeue" and name not in ("jobs", "runjobs", "shell"):
            yield from ([name, *words] for words in COMMAND_LINES.get(name, [[]]))


@pytest.mark.server
def test_no_search_finds_the_secret(planted, admin_client):
    for term in (SECRET, SECRET[:6], f"token={SECRET}", f"args.1:{SECRET}"):
        assert not search_results(admin_client, term)
        assert "sign_in" not in run_command("jobs", "list", "--search", term)
    for name in ("list", "errors"):
        assert "ValueError" in run_command("jobs", name, "--message", "Bad token")
        assert "ValueError" not in run_command("jobs", name, "--message", SECRET[:6])


def test_secret_is_shown_nowhere(planted, admin_client):
    texts, opened = {}, set()
    for url, response in walk_admin(admin_client):
        texts[url] = response.text.replace("<wbr>", "")
        if response.status_code in (200, 403):  # Nobody may add a job, for example.
            opened.add(resolve(urlsplit(url).path).func)
    for name, response in get_confirmations(admin_client):
        texts[name] = response.text.replace("<wbr>", "")
    for url in ("health/", "metrics/", "metrics/?format=prometheus"):
        texts[url] = admin_client.get(f"/queue/{url}").text
    for job in Job.objects.all():
        texts[f"why() of {job.pk}"] = repr(job.why())
    commands = {}
    for words in get_command_lines():
        text = texts[" ".join(map(str, words))] = run_command(*words)
        name = words[1] if words[0] == "jobs" else words[0]
        # The parser's errors start like this.
        commands[name] = commands.get(name) or not text.startswith("Error: ")

    leaks = {
        place: found
        for place, text in texts.items()
        if (found := re.findall(f".{{0,40}}{SECRET[:6]}", text))
    }
    assert leaks == {}
    # A page that needs a parameter and has no link would be missed.
    routes = [(name, re.sub("<.*>", "1", route)) for name, route in get_patterns()]
    missed = {name for name, url in routes if name and resolve(url).func not in opened}
    assert missed == set()
    assert [name for name, has_run in commands.items() if not has_run] == []
