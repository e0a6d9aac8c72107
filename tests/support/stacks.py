"""Run `manage.py jobs stack` in this process."""

import io

from django.core.management import CommandError, call_command

from tests.support.helpers import DEADLINE, eventually


def run_stack_command(job, *options, timeout=DEADLINE):
    """Return the exit code, and the output followed by the error message."""
    out = io.StringIO()
    try:
        call_command(
            "jobs", "stack", str(job.id), f"--timeout={timeout}", *options, stdout=out
        )
    except CommandError as error:
        return error.returncode, f"{out.getvalue()}{error}"
    return 0, out.getvalue()


def wait_for_stack(job, *texts):
    """Wait until the command prints the texts in this order, and return its output."""

    def has_texts():
        code, output = run_stack_command(job)
        assert code == 0, output
        rest = output
        for text in texts:
            assert text in rest, output
            rest = rest.partition(text)[2]
        return output

    return eventually(has_texts)
