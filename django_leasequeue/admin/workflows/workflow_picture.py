"""Render a workflow as a picture, and the progress of jobs as a bar.

Both are SVG whose colours come from workflows.css. The boxes are HTML inside the SVG, so
that the browser shortens long names and shows the keyboard's focus.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

from django.template.loader import render_to_string
from django.utils.text import capfirst
from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_leasequeue.admin import display
from django_leasequeue.admin.base import get_admin_url
from django_leasequeue.admin.sentence_links import get_change_url, get_group_url
from django_leasequeue.admin.workflows.workflow_layout import LEFT_MARGIN, lay_out
from django_leasequeue.jobs.workflows.dependencies import REMOVED_STATUS
from django_leasequeue.monitoring.workflows.group_list import STATUS_ORDER
from django_leasequeue.monitoring.workflows.workflow_graph import Node
from django_leasequeue.monitoring.workflows.workflow_stages import Box, FoldedWorkflow
from django_leasequeue.states import Status

# The height of a line of text in a box, and of the box's padding and border, as in the CSS.
LINE_HEIGHT, BOX_FRAME_HEIGHT = 17, 12
# A segment of the bar is at least this many percent wide, so that one failure is visible.
MIN_SEGMENT_PERCENT = 2
MAX_TOOLTIP_NAMES = 10
# A folded box takes the colour of the first of these statuses that one of its jobs has.
_STATUSES_BY_URGENCY = (
    Status.FAILED,
    Status.RUNNING,
    Status.CANCELLED,
    Status.PENDING,
    Status.SUCCEEDED,
)


def get_status_label(status: str) -> str:
    if status == REMOVED_STATUS:
        return _("Removed")
    return str(Status(status).label) if status in Status.values else status


def format_status_count(status: str, count: int) -> str:
    return f"{get_status_label(status)}: {display.format_count(count)}"


def get_workflow_url(site: str, start: Node, **query: Any) -> str:
    """Return the URL of the page that shows the workflow of a job or group."""
    query = {"job" if isinstance(start, int) else "group": start, **query}
    return get_admin_url(site, "job_workflow", **query)


def render_progress(counts: Mapping[str, int], get_url: Callable[[str], str]) -> str:
    """Render a bar with a segment for each status, and the same counts as links."""
    shown = {status: counts[status] for status in STATUS_ORDER if counts.get(status)}
    total = sum(shown.values())
    shared_percent = 100 - MIN_SEGMENT_PERCENT * len(shown)
    segments, left = [], 0.0
    for status, count in shown.items():
        width = MIN_SEGMENT_PERCENT + shared_percent * count / total
        segments.append(
            {
                "status": status,
                "x": f"{left:.2f}%",
                "width": f"{width:.2f}%",
                "text": format_status_count(status, count),
                "url": get_url(status),
            }
        )
        left += width
    return render_to_string("admin/leasequeue/progress.html", {"segments": segments})


def render_workflow_progress(workflow: FoldedWorkflow, site: str) -> str:
    """Render the bar of all jobs of a workflow."""
    start = workflow.graph.start
    return render_progress(
        workflow.counts,
        lambda status: f"{get_workflow_url(site, start, status=status)}#jobs",
    )


def render_workflow(workflow: FoldedWorkflow, site: str) -> str:
    """Render the picture of a workflow, with notices about anything that it leaves out."""
    describer = _BoxDescriber(workflow, site)
    lines = {box: list(describer.get_lines(box)) for box in workflow.boxes}
    heights = {box: len(lines[box]) * LINE_HEIGHT + BOX_FRAME_HEIGHT for box in lines}
    layout = lay_out(workflow.rows, heights)
    context = {
        "layout": layout,
        "boxes": [
            {
                "place": place,
                "lines": lines[box],
                "kind": _get_kind(box),
                "is_folded": len(box.nodes) > 1,
                "is_current": box.is_current,
                "tooltip": describer.get_tooltip(box),
            }
            for box, place in sorted(
                layout.boxes.items(), key=lambda item: (item[1].y, item[1].x)
            )
        ],
        "stage_x": LEFT_MARGIN - 8,
        "stages": [
            (layout.boxes[row.boxes[0]].y + LINE_HEIGHT, row.stages[0], row.stages[-1])
            for row in workflow.rows
            if row.stages and len(workflow.rows) > 1
        ],
        "has_dashed_lines": any(line.even_if_failed for line in layout.connectors),
        "is_complete": workflow.graph.is_complete,
        "job_count": display.format_count(len(workflow.graph.jobs)),
        "cycles": [
            (_name_node(source), _name_node(target))
            for source, target in workflow.cycles
        ],
    }
    return render_to_string("admin/leasequeue/workflow_picture.html", context)


def _get_kind(box: Box) -> str:
    """Return the CSS class suffix that colours a box."""
    statuses = (status for status in _STATUSES_BY_URGENCY if status in box.counts)
    return next(statuses, "unknown" if box.job_ids else "group")


def _name_node(node: Node) -> str:
    if isinstance(node, int):
        return capfirst(_("job %s") % node)
    return _("Group “%(label)s”") % {"label": node}


def _count_nodes(box: Box) -> str:
    if count := len(box.job_ids):
        text = ngettext("%(number)s job", "%(number)s jobs", count)
    else:
        count = len(box.labels)
        text = ngettext("%(number)s group", "%(number)s groups", count)
    return text % {"number": display.format_count(count)}


class _Line(NamedTuple):
    """A line of text in a box. Consecutive lines with the same URL form one link."""

    text: str
    url: str = ""
    style: str = "quiet"


class _BoxDescriber:
    """Provides the text and the links of a workflow's boxes."""

    def __init__(self, workflow: FoldedWorkflow, site: str) -> None:
        self.start, self.site = workflow.graph.start, site
        tasks = {task for box in workflow.boxes for task in box.tasks}
        self.name_counts = Counter(task.rpartition(".")[2] for task in tasks)

    def get_lines(self, box: Box) -> Iterator[_Line]:
        if not box.job_ids:
            yield from self._get_group_lines(box)
        elif len(box.nodes) == 1:
            yield from self._get_job_lines(box)
        else:
            yield from self._get_folded_lines(box)
        if box.group is not None and box.group != self.start:
            text = _("in %(group)s") % {"group": box.group}
            yield _Line(text, get_group_url(box.group, self.site))
        if box.removed_member_count:
            text = format_status_count(REMOVED_STATUS, box.removed_member_count)
            yield _Line(text, style="failed")
        if box.is_truncated:
            yield _Line(_("More is not shown."))

    def get_tooltip(self, box: Box) -> str:
        """Give a box's full names, and say in words what its lines show."""
        lines = [
            ", ".join([*box.tasks, *box.labels][:MAX_TOOLTIP_NAMES]),
            box.exception_class,
        ]
        if box.predecessors:
            names = (
                _count_nodes(other) if other.nodes[1:] else _name_node(other.nodes[0])
                for other in box.predecessors
            )
            lines.append(f"{_('follows')}: {', '.join(names)}")
        return "\n".join(filter(None, lines))

    def _get_group_lines(self, box: Box) -> Iterator[_Line]:
        if len(box.labels) > 1:
            yield _Line(_count_nodes(box), style="name")
        else:
            url = get_group_url(box.labels[0], self.site)
            yield _Line(capfirst(_("group")), url)
            yield _Line(box.labels[0], url, "name")

    def _get_job_lines(self, box: Box) -> Iterator[_Line]:
        [(status, [pk])] = box.ids_by_status.items()
        url = "" if status == REMOVED_STATUS else get_change_url(self.site, "job", pk)
        yield _Line(self._name_tasks(box), url, "name")
        yield _Line(f"#{pk} · {get_status_label(status)}", url, _get_kind(box))
        if box.exception_class:
            yield _Line(box.exception_class, url, "failed")
        if box.is_current:
            yield _Line(_("this job"), url)

    def _get_folded_lines(self, box: Box) -> Iterator[_Line]:
        def get_url(**query: str) -> str:
            url = get_workflow_url(self.site, self.start, box=box.job_ids[0], **query)
            return f"{url}#jobs"

        yield _Line(self._name_tasks(box), get_url(), "name")
        yield _Line(_count_nodes(box), get_url())
        for status, ids in box.ids_by_status.items():
            style = status if status in Status.values else "quiet"
            text = format_status_count(status, len(ids))
            yield _Line(text, get_url(status=status), style)
            if status == Status.FAILED and box.exception_class:
                url = get_change_url(self.site, "job", ids[0])
                yield _Line(box.exception_class, url, style)
                yield _Line(_("in job #%s") % ids[0], url, style)

    def _name_tasks(self, box: Box) -> str:
        """Name a box's task, without its module unless another task has the same name."""
        if not box.tasks:
            return _("Unknown task")
        if (count := len(box.tasks)) > 1:
            text = ngettext("%(number)s task", "%(number)s tasks", count)
            return text % {"number": display.format_count(count)}
        name = box.tasks[0].rpartition(".")[2]
        return name if name and self.name_counts[name] == 1 else box.tasks[0]
