"""Check the health of queues that a router keeps in other databases."""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace

from django_leasequeue.db import routing
from django_leasequeue.monitoring.health import Health, Limits, Problem, health
from django_leasequeue.tasks import registry
from django_leasequeue.tasks.queue_selection import get_declared_queues


def add_routed_queues(
    report: Health, limits: Limits, check: Callable[[str, Limits], Health] = health
) -> Health:
    """Return a report with the findings of the other databases that hold `limits.queues`.

    Without queues, every database that holds a declared queue is checked as a whole. The
    report's own findings stay, because moving a queue leaves its old jobs behind.
    """
    if not routing.has_queue_router():
        return report
    # A probe must work even when a task module is broken.
    with suppress(Exception):
        registry.autodiscover()
    queues_by_alias: dict[str, list[str]] = {}
    for queue in limits.queues or sorted(get_declared_queues()):
        if alias := routing.get_other_database(queue, report.figures.database):
            queues_by_alias.setdefault(alias, []).append(queue)
    problems, warnings = [*report.problems], [*report.warnings]
    for alias, queues in queues_by_alias.items():
        other = check(
            alias, replace(limits, queues=tuple(queues)) if limits.queues else limits
        )
        problems += _name_database(other.problems, alias)
        warnings += _name_database(other.warnings, alias)
    # A worker serves one database, so a host needn't have a worker in each of them.
    if sum(problem.kind == "host" for problem in problems) <= len(queues_by_alias):
        problems = [problem for problem in problems if problem.kind != "host"]
    return Health(report.figures, problems, warnings)


def _name_database(problems: list[Problem], alias: str) -> list[Problem]:
    return [replace(each, sentence=f"{alias}: {each.sentence}") for each in problems]
