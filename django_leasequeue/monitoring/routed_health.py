"""Check the health of queues that a router may keep in several databases."""

from collections.abc import Callable
from dataclasses import replace

from django_leasequeue.db import routing
from django_leasequeue.monitoring.health import Health, Limits, health


def check_routed_queues(
    using: str, limits: Limits, check: Callable[[str, Limits], Health] = health
) -> Health:
    """Call `check` for each database that holds some of `limits.queues`, and join the results.

    `using` is the usual database. The result has its figures if it was checked, or else
    those of the first queue's database.
    """
    if not limits.queues or not routing.has_queue_router():
        return check(using, limits)
    queues_by_alias: dict[str, list[str]] = {using: []}
    for queue in limits.queues:
        queues_by_alias.setdefault(routing.get_queue_database(queue), []).append(queue)
    reports = [
        check(alias, replace(limits, queues=tuple(queues)))
        for alias, queues in queues_by_alias.items()
        if queues
    ]
    problems = [problem for report in reports for problem in report.problems]
    # A worker serves one database, so a host needn't have a worker in each of them.
    if sum(problem.kind == "host" for problem in problems) < len(reports):
        problems = [problem for problem in problems if problem.kind != "host"]
    warnings = [warning for report in reports for warning in report.warnings]
    return Health(reports[0].figures, problems, warnings)
