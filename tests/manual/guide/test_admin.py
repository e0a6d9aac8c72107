"""Check the example and the permissions of docs/guide/admin.md."""

from django.contrib.auth.models import Permission, User
from django.urls import reverse

from django_leasequeue.testing import run_jobs
from tests.support import documents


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
    assert f"/{job.pk}/retry/" in html
    assert "k7Qx92mf" not in html
