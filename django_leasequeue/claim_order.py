"""The order in which the jobs of one queue are claimed, for SQL, the ORM and Python.

Jobs with a higher priority come first, then those that were due earlier, then those with a lower
id. The jobs of one queue and priority form a lane. The order between queues is each worker's own:
see QueueSelection.rank().
"""

from datetime import datetime
from typing import TypeVar

from django.db.models import Q

_Time = TypeVar("_Time")

# Arguments for order_by() that give the claim order within a lane (one queue and
# priority) and within a whole queue. The indexes on Job end with the same columns.
LANE_ORDER = ("run_at", "id")
CLAIM_ORDER = ("-priority", *LANE_ORDER)
LANE_ORDER_SQL = ", ".join(LANE_ORDER)


def claim_sort_key(priority: int, run_at: _Time, pk: int = 0) -> tuple[int, _Time, int]:
    """Return a sort key equivalent to CLAIM_ORDER. `run_at` can be of any sortable type."""
    return -priority, run_at, pk


def earlier_in_lane(run_at: datetime, pk: int) -> Q:
    """Return a Q object for the jobs that sort before (run_at, pk) in LANE_ORDER."""
    # The first condition is redundant, but it lets the database use an index range scan.
    return Q(run_at__lte=run_at) & (Q(run_at__lt=run_at) | Q(run_at=run_at, pk__lt=pk))
