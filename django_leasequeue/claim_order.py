"""The order in which the jobs of one queue are claimed, for SQL, the ORM and Python.

Jobs with a higher priority come first, then those that were due earlier, then those with a lower
id. The jobs of one queue and priority form a lane. The order between queues is each worker's own:
see QueueSelection.rank().
"""

from datetime import datetime
from typing import TypeVar

from django.db.models import Q

_Time = TypeVar("_Time")

# Arguments for order_by(), within one lane and within one queue. The indexes of Job end in them.
LANE_ORDER = ("run_at", "id")
CLAIM_ORDER = ("-priority", *LANE_ORDER)
LANE_ORDER_SQL = ", ".join(LANE_ORDER)


def claim_sort_key(priority: int, run_at: _Time, pk: int = 0) -> tuple[int, _Time, int]:
    """Return a key that sorts jobs as CLAIM_ORDER does. `run_at` may have any sortable form."""
    return -priority, run_at, pk


def earlier_in_lane(run_at: datetime, pk: int) -> Q:
    """Return the condition for the jobs that LANE_ORDER puts before the given one."""
    # The first condition is redundant, but lets the database read a range of the index.
    return Q(run_at__lte=run_at) & (Q(run_at__lt=run_at) | Q(run_at=run_at, pk__lt=pk))
