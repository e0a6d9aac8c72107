"""`manage.py jobs stack`: print the present stack and last log records of a running job."""

from argparse import ArgumentParser, ArgumentTypeError

from django.db import connections

from django_leasequeue import db
from django_leasequeue.jobs.errors.stored_logs import format_log_lines
from django_leasequeue.management.arguments import parse_duration_argument
from django_leasequeue.management.job_selection import CommandContext
from django_leasequeue.management.reports.job_reports import add_single_job_arguments
from django_leasequeue.monitoring import stack_requests
from django_leasequeue.utils.time_formats import format_local_time
from django_leasequeue.worker.reporting.log import escape_for_terminal

HELP = "Ask the worker of a running job for its present stack and last log records."
# This leaves time to read the reply before the request expires.
_MAX_TIMEOUT_SECONDS = stack_requests.RETENTION_SECONDS / 2


def add_arguments(parser: ArgumentParser) -> None:
    """Add the options of `jobs stack`."""
    add_single_job_arguments(parser)
    parser.add_argument(
        "--timeout",
        type=_parse_timeout,
        default=stack_requests.DEFAULT_TIMEOUT_SECONDS,
        metavar="DURATION",
        help=f"How long to wait for the worker, up to {_MAX_TIMEOUT_SECONDS:g} seconds. "
        "Default: %(default)g.",
    )


def _parse_timeout(text: str) -> float:
    seconds = parse_duration_argument(text)
    if not 0 < seconds <= _MAX_TIMEOUT_SECONDS:
        raise ArgumentTypeError(
            f"must be more than 0 and at most {_MAX_TIMEOUT_SECONDS:g} seconds."
        )
    return seconds


def show_stack(context: CommandContext) -> str | None:
    """Print a running job's stack and log, or return the reason why they are unavailable."""
    job_id, database = context.arguments["id"], context.database
    if db.in_transaction(connections[database]):
        return (
            "jobs stack can't run in a transaction, because the worker can't see an "
            "uncommitted request."
        )
    try:
        reply = stack_requests.fetch_stack(
            job_id, database, context.arguments["timeout"]
        )
    except stack_requests.StackUnavailable as error:
        if context.wants_json:
            context.print_json(
                {"id": job_id, "problem": error.problem, "message": str(error)}
            )
        # The message has a worker's name, which Django would print unescaped.
        return escape_for_terminal(str(error))
    if context.wants_json:
        context.print_json(
            {
                "id": job_id,
                "worker": reply.worker,
                "at": reply.at,
                "stack": reply.stack,
                "log": reply.log.get("log", []) if reply.keeps_log else None,
                "log_omitted": reply.log.get("log_omitted", 0),
            }
        )
        return None
    out = context.stdout
    out.write_text(
        f"Job {job_id} on worker {reply.worker}, at {format_local_time(reply.at)}"
    )
    out.write_blank_line()
    out.write_text(reply.stack, lines=True)
    out.write_blank_line()
    if lines := format_log_lines(reply.log):
        out.write_text("\n".join(lines), lines=True)
    elif reply.keeps_log:
        out.write_text("This run has logged nothing.")
    else:
        out.write_text(
            "The worker keeps no log records. Set LOG_RECORDS to see them here."
        )
    return None
