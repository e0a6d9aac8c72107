"""Jobs that return the data of a REST framework serializer, or strings of other classes."""

import io

import pytest
from django.core.management import call_command
from django.utils import translation
from django.utils.functional import lazy
from django.utils.translation import gettext_lazy

from django_leasequeue.testing import run_jobs
from tests.support.job_rows import row, temporary_task

serializers = pytest.importorskip("rest_framework.serializers")
relations = pytest.importorskip("rest_framework.relations")

SECRET = "hunter22"
YES = gettext_lazy("Yes")


class ReplySerializer(serializers.Serializer):
    text = serializers.ReadOnlyField()


class OrderSerializer(serializers.Serializer):
    id = serializers.IntegerField()


def serialize_nested(text):
    """Return a list of serialized replies, with `text` in a hyperlink of an inner reply."""
    inner = ReplySerializer({"text": relations.Hyperlink(f"/{text}/", None)}).data
    return ReplySerializer([{"text": inner}], many=True).data


def run(function, *args, **options):
    """Return a finished job of the function, and the job's output in `jobs show`."""
    with temporary_task(function, name="tests.work", **options) as task:
        job, _ = task.dispatch(*args)
        run_jobs(raises=False)
        call_command("jobs", "show", str(job.pk), stdout=(shown := io.StringIO()))
    job.refresh_from_db()
    return job, shown.getvalue()


def test_job_keeps_the_data_and_errors_of_serializers():
    def describe():
        invalid = OrderSerializer(data={})
        invalid.is_valid()
        return OrderSerializer({"id": 7}).data, serialize_nested(7), invalid.errors

    job, _ = run(describe)
    assert job.result == [
        {"id": 7},
        [{"text": {"text": "/7/"}}],
        {"id": ["This field is required."]},
    ]


def answer_in_german():
    translation.activate("de")
    return {YES: YES}


async def aanswer_in_german():
    return answer_in_german()


@pytest.mark.parametrize("function", [answer_in_german, aanswer_in_german])
def test_lazy_string_is_translated_in_the_language_of_the_task(function):
    job, _ = run(function)
    assert job.result == {"Ja": "Ja"}


@pytest.mark.parametrize("redact", [["secret"], ["return"]], ids=str)
@pytest.mark.parametrize(
    "wrap", [serialize_nested, lazy(str, str)], ids=["data", "lazy"]
)
def test_redact_covers_the_result(wrap, redact, caplog):
    def report(ended):
        raise ValueError(f"Can't send {ended.result}")

    job, shown = run(
        lambda secret: wrap(secret), SECRET, redact=redact, on_success=report
    )
    assert SECRET in str(job.result)
    assert ["result", "[hidden]"] in [line.split() for line in shown.splitlines()]
    assert "Can't send" in caplog.text and SECRET not in caplog.text


def test_redact_function_gets_plain_values():
    def mask(name, value):
        return f"...{value[0]['text']['text'][-3:]}"

    _, shown = run(lambda: serialize_nested(SECRET), redact=mask)
    assert "...22/" in shown and SECRET not in shown


@pytest.mark.parametrize(
    "methods", [["__str__"], ["__repr__"], ["__str__", "__repr__"]]
)
def test_string_that_masks_its_text_is_not_stored(methods, caplog):
    secret = type("Secret", (str,), dict.fromkeys(methods, lambda self: "'***'"))(
        SECRET
    )
    for value in (secret, {secret: 1}, lazy(lambda: secret, str)()):
        job, shown = run(lambda value=value: ReplySerializer({"text": value}).data)
        assert row(job)["result"] is None and "could not be stored" in caplog.text
        assert SECRET not in shown + caplog.text
