"""Check the names in docs/reference/types.md. Static type checks are in tests/typing."""

import re

from django.tasks import task
from django.utils.module_loading import import_string

from tests.support.processes import ROOT


def test_the_types_can_be_imported():
    page = (ROOT / "docs/reference/types.md").read_text()
    paths = re.findall(r"`(django_leasequeue[\w.]+)`", page)
    assert {isinstance(import_string(path), type) for path in paths} == {True}


def test_the_typed_decorator_is_that_of_django():
    assert import_string("django_leasequeue.backend.typed.task") is task
