"""Compute the positions of a workflow's boxes and of the lines between them, in pixels.

Rows run from top to bottom and start at the left edge, which is what a phone shows first.
Lines only bend in the gaps between rows. A line that skips a row gets a lane of its own
between that row's boxes, so it never passes behind one.
"""

from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field
from math import inf
from statistics import fmean
from typing import NamedTuple

from django_leasequeue.monitoring.workflows.workflow_stages import Box, Row
from django_leasequeue.states import Status

BOX_WIDTH, LANE_WIDTH = 168, 4
COLUMN_GAP, ROW_GAP = 12, 34
# The left margin holds the numbers of the stages.
LEFT_MARGIN, MARGIN = 40, 4


class Rectangle(NamedTuple):
    x: int
    y: int
    width: int
    height: int

    @property
    def center(self) -> int:
        return self.x + self.width // 2


class Connector(NamedTuple):
    """The line from a box to one that follows it, as a point on each edge of a row."""

    points: list[tuple[int, int]]
    even_if_failed: bool

    @property
    def path(self) -> str:
        """The line as the data of an SVG path. Its curves start and end vertically."""
        x, y = self.points[0]
        path = f"M{x} {y}"
        for next_x, next_y in self.points[1:]:
            middle = (y + next_y) // 2
            path += f"C{x} {middle} {next_x} {middle} {next_x} {next_y - 6}V{next_y}"
            x, y = next_x, next_y
        return path


@dataclass
class Layout:
    boxes: dict[Box, Rectangle] = field(default_factory=dict)
    connectors: list[Connector] = field(default_factory=list)
    width: int = 0
    height: int = 0


def lay_out(rows: list[Row], heights: Mapping[Box, int]) -> Layout:
    """Place the boxes, which need these heights, and connect them."""
    layout = Layout()
    last_follower_row = {
        source: index
        for index, row in enumerate(rows)
        for box in row.boxes
        for source in box.predecessors
    }
    # For each box, the points of the line that leaves it, down to the current row. All of
    # its followers branch off this line.
    trunks: defaultdict[Box, list[tuple[int, int]]] = defaultdict(list)
    top = MARGIN
    for index, row in enumerate(rows):
        height = max(heights[box] for box in row.boxes)
        lanes = [box for box in trunks if last_follower_row.get(box, 0) > index]
        places, left = {}, LEFT_MARGIN
        order = _sort_row(row.boxes, lanes, trunks)
        for position, box in enumerate(order):
            if all(other in lanes for other in order[position:]):
                # To the right of the last box, a line has room to run straight on.
                left = max(left, trunks[box][-1][0] - LANE_WIDTH // 2)
            width = LANE_WIDTH if box in lanes else BOX_WIDTH
            places[box] = Rectangle(left, top, width, height)
            left += width + COLUMN_GAP
        for box in row.boxes:
            place = layout.boxes[box] = places[box]
            sources = sorted(box.predecessors, key=lambda source: trunks[source][-1])
            for number, source in enumerate(sources, 1):
                # Spread the arrows over the top edge, so that each can be told apart.
                x = place.x + place.width * number // (len(sources) + 1)
                points = [*trunks[source], (x, top)]
                layout.connectors.append(Connector(points, box.predecessors[source]))
        for box, place in places.items():
            if box in lanes:
                trunks[box].append((place.center, top))
            trunks[box].append((place.center, top + height))
        layout.width = max(layout.width, left - COLUMN_GAP + MARGIN)
        layout.height = top + height + MARGIN
        top += height + ROW_GAP
    return layout


def _sort_row(
    boxes: list[Box], lanes: list[Box], trunks: Mapping[Box, list[tuple[int, int]]]
) -> list[Box]:
    """Sort boxes and lanes by where their lines come from, so that few lines cross."""

    def get_key(box: Box) -> tuple[float, bool, bool]:
        sources = [box] if box in lanes else box.predecessors
        origins = [trunks[source][-1][0] for source in sources]
        is_important = box.is_current or Status.FAILED in box.ids_by_status
        return fmean(origins) if origins else inf, box in lanes, not is_important

    return sorted([*boxes, *lanes], key=get_key)
