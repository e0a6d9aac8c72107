"""Formats the benchmark results as a Markdown table or as JSON."""

import json
import os
import platform
import statistics
from typing import Any

import django

from benchmarks.speed.backlog import BASELINE_BACKLOG
from benchmarks.speed.measures import Measurement


def format_table(results: dict[str, list[Measurement]]) -> str:
    """Return a Markdown table of the medians and their ratios to the matching baseline.

    The ratio is computed within each turn, and the table shows the median of those
    ratios.
    """
    lines = ["| measure | median | lowest to highest | ratio to baseline | details |"]
    lines.append("|---|---|---|---|---|")
    medians = {
        name: statistics.median(run.value for run in runs)
        for name, runs in results.items()
    }
    for name, runs in results.items():
        values = [run.value for run in runs]
        unit = runs[0].unit
        ratio = ""
        if unit == "jobs/s" and (floor := results.get(_baseline_name(name))):
            turns = zip(runs, floor, strict=True)
            ratio = f"{statistics.median(run.value / base.value for run, base in turns):.2f}"
        more = ", ".join(
            f"{_format_number(statistics.median(run.extra[key] for run in runs))} {key}"
            for key in runs[0].extra
        )
        spread = f"{min(values):,.0f} to {max(values):,.0f}"
        lines.append(
            f"| {name} | {medians[name]:,.{1 if unit == 'ms' else 0}f} {unit} "
            f"| {spread} | {ratio} | {more} |"
        )
    return "\n".join(lines)


def as_json(database: str, results: dict[str, list[Measurement]]) -> str:
    """Return all individual results and a description of the machine as JSON."""
    return json.dumps(
        {"machine": describe_machine(database), "results": _to_dicts(results)}, indent=1
    )


def describe_machine(database: str) -> dict[str, Any]:
    """Return the software versions, core count and load that the results depend on."""
    return {
        "database": database,
        "django": django.get_version(),
        "python": platform.python_version(),
        "cores": os.cpu_count(),
        "load": os.getloadavg()[0],
    }


def _format_number(value: float) -> str:
    whole = value >= 100 or value.is_integer()
    return f"{value:,.{0 if whole else 1 if value >= 10 else 2}f}"


def _baseline_name(name: str) -> str:
    if name.startswith("first"):
        return f"first jobs, {BASELINE_BACKLOG}"
    if name.startswith("real"):
        return "real jobs, bare ORM"
    if name.startswith("drain"):
        return "drain, bare ORM"
    many = name.startswith(("dispatch many", "insert many"))
    return f"insert {'many' if many else 'one'}, bare ORM"


def _to_dicts(results: dict[str, list[Measurement]]) -> dict[str, list[dict[str, Any]]]:
    return {
        name: [{run.unit: run.value, **run.extra} for run in runs]
        for name, runs in results.items()
    }
