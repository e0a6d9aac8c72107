"""Check the example and the permissions of docs/guide/admin.md."""

import subprocess
import sys

from django.contrib.auth.models import Permission, User
from django.urls import reverse

from django_leasequeue.testing import run_jobs
from tests.support import documents
from tests.support.processes import ROOT

BARE_PROJECT = """
import django
from django.conf import settings
from django.core.management import call_command

settings.configure(
    INSTALLED_APPS=["django_leasequeue"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
    LEASEQUEUE={"TASK_MODULES": ["__main__"]},
    MIGRATION_MODULES={"leasequeue": None},
)
django.setup()
call_command("migrate", run_syncdb=True)

from django_leasequeue import task
from django_leasequeue.testing import run_jobs

@task
def divide():
    return 1 / 0

divide.dispatch()
run_jobs(raises=False)
for command in "checkjobs", "jobs list", "jobs errors", "jobs retry 1 --yes":
    call_command(*command.split())
"""


def test_token_reaches_the_task_but_not_the_support_team(manual, client, mailoutbox):
    page = manual("guide/admin.md")
    task, show = page.blocks()
    task.run()
    job, _ = page.shop.tasks.send_login_link.dispatch("ann@example.com", "k7Qx92mf")
    show.run()
    run_jobs()
    assert "k7Qx92mf" in mailoutbox[0].body

    user = User.objects.create_user("support", is_staff=True)
    for codename, name, _ in documents.table("permission", page.text):
        permission = Permission.objects.get(codename=codename.strip("`"), name=name)
        user.user_permissions.add(permission)
    client.force_login(user)
    url = reverse("admin:leasequeue_job_change", args=[job.pk])
    html = client.get(url).content.decode()
    assert "ann@example.com" in html
    assert f"/{job.pk}/start_over/" in html
    assert "k7Qx92mf" not in html


def test_commands_need_no_other_app():
    command = [sys.executable, "-c", BARE_PROJECT]
    process = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert process.returncode == 0, process.stderr
    assert "ZeroDivisionError" in process.stdout
