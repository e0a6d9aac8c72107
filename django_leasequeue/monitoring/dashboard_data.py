"""The overview, which the dashboard displays and the metrics view returns as JSON."""

from dataclasses import dataclass
from typing import Any

from django_leasequeue.monitoring.as_dict import AsDictMixin
from django_leasequeue.monitoring.current import (
    Figures,
    RunningJob,
    ScheduleFigures,
    figures,
    read_schedules,
    running,
)
from django_leasequeue.monitoring.errors.failure_counts import (
    LastFailure,
    read_last_failures,
)
from django_leasequeue.monitoring.health import Health, Limits, evaluate_health
from django_leasequeue.monitoring.trends import History, read_chart_history


@dataclass(frozen=True, slots=True)
class Overview(AsDictMixin):
    """Everything that the dashboard shows: statistics, health, jobs, failures and schedules.

    `more_running`: whether more jobs are running than are listed. `more_schedules`: how
    many entries `schedules` omits.
    """

    figures: Figures
    health: Health
    running: list[RunningJob]
    more_running: bool
    last_failures: list[LastFailure]
    schedules: list[ScheduleFigures]
    history: History
    more_schedules: int = 0

    def as_dict(self) -> dict[str, Any]:
        """Return a JSON-serializable dict."""
        values = AsDictMixin.as_dict(self)
        figures, health_values = values.pop("figures"), values.pop("health")
        del health_values["status"]
        return {**figures, **health_values, **values}


def overview(
    using: str, window: float = 3600.0, *, session_details: bool = False
) -> Overview:
    """Read an Overview in about thirty-five queries, regardless of table size.

    See health() for `session_details`.
    """
    snapshot = figures(using, window)
    # A job with an expired lease would have been counted as stranded.
    running_jobs, is_capped = running(using, expired=bool(snapshot.stranded))
    schedule_list, more_schedules = read_schedules(using)
    return Overview(
        figures=snapshot,
        health=evaluate_health(
            snapshot, Limits(window=window), session_details=session_details
        ),
        running=running_jobs,
        more_running=is_capped,
        last_failures=read_last_failures(using, snapshot.failures),
        schedules=schedule_list,
        history=read_chart_history(using),
        more_schedules=more_schedules,
    )
