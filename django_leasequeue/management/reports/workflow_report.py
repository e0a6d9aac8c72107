"""The subcommand `manage.py jobs workflow`."""

from argparse import ArgumentParser
from collections.abc import Iterator
from typing import Any

from django_leasequeue.management.arguments import validate_nonempty_argument
from django_leasequeue.management.job_selection import (
    CommandContext,
    add_common_arguments,
    usage_error,
)
from django_leasequeue.management.reports.group_reports import format_counts
from django_leasequeue.monitoring.workflows.workflow_graph import Node
from django_leasequeue.monitoring.workflows.workflow_stages import (
    Box,
    Row,
    get_workflow,
)
from django_leasequeue.states import Status
from django_leasequeue.worker.reporting.log import plural

HELP = "Show the workflow of a job or group: its stages, and which jobs follow which."
# Maximum number of a folded box's failed jobs that the text names.
MAX_NAMED_FAILURES = 10


def add_arguments(parser: ArgumentParser) -> None:
    parser.add_argument(
        "id", type=int, nargs="?", metavar="ID", help="The id of any of its jobs."
    )
    parser.add_argument(
        "--group",
        type=validate_nonempty_argument,
        metavar="LABEL",
        help="Start from this group instead of a job.",
    )
    add_common_arguments(parser)


def run(context: CommandContext) -> str | None:
    """Print a workflow stage by stage, with many similar jobs folded into one entry."""
    pk, label = context.arguments["id"], context.arguments["group"]
    if (pk is None) == (label is None):
        raise usage_error("Give either a job's id or --group.")
    start = label or pk
    try:
        workflow = get_workflow(context.jobs, start)
    except ValueError as error:
        raise usage_error(str(error)) from None
    if workflow.is_empty:
        return f"There is no {_name_node(start)} in database {context.database!r}."
    if context.wants_json:
        context.print_json(
            {
                "counts": workflow.counts,
                "complete": workflow.graph.is_complete,
                "boxes": [
                    _box_as_dict(row, box) for row in workflow.rows for box in row.boxes
                ],
                "cycles": workflow.cycles,
            }
        )
        return None
    write = context.stdout.write_text
    write(f"Workflow of {_name_node(start)}: {format_counts(workflow.counts)}.")
    if not workflow.graph.is_complete:
        write("It is too large to read at once, so only a part is shown and counted.")
    for row in workflow.rows:
        context.stdout.write_blank_line()
        write(_name_row(row))
        for box in row.boxes:
            write(f"  [{box.number}] {_describe_box(box)}")
            for line in _get_details(box):
                write(f"      {line}")
    for source, target in workflow.cycles:
        write(f"In a cycle, {_name_node(target)} also follows {_name_node(source)}.")
    return None


def _box_as_dict(row: Row, box: Box) -> dict[str, Any]:
    return {
        "number": box.number,
        "stages": row.stages and [row.stages[0], row.stages[-1]],
        "tasks": box.tasks,
        "jobs": box.ids_by_status,
        "group": box.group,
        "exception_class": box.exception_class or None,
        "awaited_groups": box.labels,
        "removed_members": box.removed_member_count,
        "follows": [
            {"number": other.number, "even_if_failed": even_if_failed}
            for other, even_if_failed in _sort_predecessors(box)
        ],
        "truncated": box.is_truncated,
    }


def _sort_predecessors(box: Box) -> list[tuple[Box, bool]]:
    return sorted(box.predecessors.items(), key=lambda item: item[0].number)


def _name_node(node: Node) -> str:
    return f"job {node}" if isinstance(node, int) else f"group {node!r}"


def _name_row(row: Row) -> str:
    if not row.stages:
        return "Awaited groups"
    first, last = row.stages[0], row.stages[-1]
    return f"Stage {first}" if first == last else f"Stages {first} to {last}"


def _describe_box(box: Box) -> str:
    is_single = len(box.nodes) == 1
    if not box.job_ids:
        return _name_node(box.labels[0]) if is_single else f"{len(box.labels)} groups"
    parts = [_name_node(box.nodes[0]) if is_single else plural(len(box.job_ids), "job")]
    if box.tasks:
        parts.append(f"{len(box.tasks)} tasks" if box.tasks[1:] else box.tasks[0])
    if box.group is not None:
        parts.append(f"in {_name_node(box.group)}")
    if not is_single:
        return f"{', '.join(parts)}: {format_counts(box.counts)}"
    [status] = box.counts
    error = box.exception_class and f" with {box.exception_class}"
    return f"{', '.join(parts)}: {status}{error}{' (this job)' * box.is_current}"


def _get_details(box: Box) -> Iterator[str]:
    if box.predecessors:
        yield "follows " + ", ".join(
            f"[{other.number}]{' (even if failed)' * even_if_failed}"
            for other, even_if_failed in _sort_predecessors(box)
        )
    if len(box.nodes) > 1 and (failed := box.ids_by_status.get(Status.FAILED)):
        names = [str(pk) for pk in failed[:MAX_NAMED_FAILURES]]
        if box.exception_class:
            names[0] += f" with {box.exception_class}"
        yield f"failed: {', '.join(names)}{', ...' * (len(failed) > len(names))}"
    if box.removed_member_count:
        yield f"{plural(box.removed_member_count, 'job')} removed"
    if box.is_truncated:
        yield "connected with more jobs, which were not read"
