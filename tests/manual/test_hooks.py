"""Run the examples in docs/reference/hooks.md."""

import re

import django

from django_leasequeue.testing import run_jobs


def test_examples(manual, settings, mailoutbox, capsys):
    address = "admin@example.com"
    settings.ADMINS = [address if django.VERSION >= (6, 0) else ("Admin", address)]
    page = manual("reference/hooks.md")
    create_label = page.shop.shipping.create_label
    create_label.side_effect = outage = ConnectionError("The carrier is down.")
    page.run("Callbacks")
    assert "ConnectionError: The carrier is down." in mailoutbox[0].body

    create_label.side_effect = ["label_2001", outage]
    page.run("Middleware", "Signals")
    page.shop.tasks.create_label.using(max_attempts=1).dispatch(42)
    run_jobs(raises=False)
    timing, failure = capsys.readouterr().out.splitlines()
    assert re.fullmatch(r"shop\.tasks\.create_label: \d+\.\d{3} s", timing)
    assert failure == "shop.tasks.create_label has failed: The carrier is down."
