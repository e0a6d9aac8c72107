"""Formats the medians of all systems as a table, for their documented and best configurations."""

import statistics
from collections import defaultdict
from collections.abc import Iterable
from typing import Any

from benchmarks.peers.system import load_system, version
from benchmarks.peers.workloads import Figures

COLUMNS = (
    "system",
    "real jobs, CONN_MAX_AGE 0",
    "real jobs, None",
    "dispatch one",
    "dispatch many",
    "drain as documented",
    "drain best",
    "ratio to baseline",
    "best with twice the processes",
    "pick-up median / p99 ms",
    "statements, WAL B a job (best drain)",
)


def format_table(rows: list[dict[str, Any]]) -> str:
    """Return the results as a Markdown table, followed by the package versions."""
    by_system: dict[str, Any] = defaultdict(lambda: defaultdict(list))
    for row in rows:
        by_system[row["system"]][row["measure"], row["config"]].append(row["figures"])
    floor = _best_config(next(iter(by_system.values())), "drain 1")[1]
    cells = [_format_row(name, measured, floor) for name, measured in by_system.items()]
    columns = [
        item for item in zip(COLUMNS, *cells, strict=True) if {*item[1:]} != {"-"}
    ]
    head, *lines = (f"| {' | '.join(line)} |" for line in zip(*columns, strict=True))
    rule = "|---" * len(columns) + "|"
    return "\n".join([head, rule, *lines, "", format_versions(by_system)])


def format_versions(names: Iterable[str]) -> str:
    """Return a sentence that lists the versions of the systems' packages."""
    packages = sorted({item for name in names for item in load_system(name).packages})
    versions = ", ".join(f"{package} {version(package)}" for package in packages)
    return f"Versions: {versions}."


def _format_row(name: str, measured: dict, floor: float) -> list[str]:
    system = load_system(name)
    documented = next(iter(system.configs))
    real = _median(measured, ("real", system.real_jobs_config), "jobs/s")
    first = _median(measured, ("drain 1", documented), "jobs/s")
    best, rate = _best_config(measured, "drain 1")
    best_2, rate_2 = _best_config(measured, "drain 2")
    pick_up = ("pick-up", system.pick_up_config)
    return [
        name,
        f"{_format_rate(real)} ({system.real_jobs_config})" if real else "-",
        _format_rate(
            _median(measured, ("real, kept", system.real_jobs_config), "jobs/s")
        ),
        _format_rate(_median(measured, ("one", ""), "jobs/s")),
        _format_rate(_median(measured, ("many", ""), "jobs/s")),
        f"{_format_rate(first)} ({documented})" if first else "-",
        f"{_format_rate(rate)} ({best})" if rate else "-",
        f"{rate / floor:.2f}" if rate and floor else "-",
        f"{_format_rate(rate_2)} ({best_2})" if rate_2 else "-",
        " / ".join(
            f"{_median(measured, pick_up, unit):.1f}" for unit in ("ms", "p99 ms")
        )
        if pick_up in measured
        else "-",
        f"{_median(measured, ('drain 1', best), 'statements'):.2f}, "
        f"{_median(measured, ('drain 1', best), 'WAL B'):,.0f}"
        if rate
        else "-",
    ]


def _best_config(measured: dict, measure: str) -> tuple[str, float]:
    """Return the name and the median rate of the fastest configuration for a measure."""
    rates = {
        config: _median(measured, (kind, config), "jobs/s")
        for kind, config in measured
        if kind == measure
    }
    best = max(rates, key=lambda config: rates[config], default="")
    return best, rates.get(best, 0.0)


def _median(measured: dict, key: tuple[str, str], unit: str) -> float:
    values = [figures[unit] for figures in measured.get(key, ())]
    return statistics.median(values) if values else 0.0


def _format_rate(value: float) -> str:
    return f"{value:,.0f}" if value else "-"


def format_medians(name: str, turns: list[Figures], formats: dict[str, str]) -> str:
    """Return a row of a table, with the median of each figure that has a format."""
    cells = [
        format(statistics.median(turn[unit] for turn in turns), spec)
        for unit, spec in formats.items()
    ]
    return f"| {name} | {' | '.join(cells)} |"
