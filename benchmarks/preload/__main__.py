"""Measure what `runjobs --preload` saves a large project: `python -m benchmarks.preload`.

Generates a project that takes about a second to import and holds about 150 MB of objects.
Four processes run its Celery tasks under runjobs, under runjobs --preload, and under
Celery's prefork worker on Redis, with beat. The three take turns. The measures are:

    memory  the PSS of all processes, after each child has run jobs
    CPU     the CPU time of all processes per job, if each job gets a new child

Neither includes the database server or Redis. Requires Linux and Celery. Celery's own
worker is skipped unless the redis package and redis-server are installed.
"""

import argparse
import contextlib
import sys
from collections import defaultdict
from dataclasses import replace
from pathlib import Path
from statistics import median

from benchmarks.harness.program import create_parser, run_program
from benchmarks.peers.redis import running_redis
from benchmarks.peers.system import load_system
from benchmarks.preload import project
from benchmarks.preload.measures import PROCESSES, Setup, preloading_setup

PLAIN, PRELOAD = "runjobs", "runjobs --preload"
CELERY, CELERY_ALONE = "Celery with beat", "Celery without beat"
# The most that preloading should cost, as a multiple of another worker's cost.
GOALS = {("memory", PLAIN): 0.4, ("memory", CELERY): 1.2, ("CPU", PLAIN): 0.25}
FORMATS = {"memory": "{:,.0f}", "CPU": "{:.3f}"}
MIB = 2**20

# Maps (measure, worker) to the figure of each turn.
type Samples = dict[tuple[str, str], list[float]]


def main() -> None:
    """Run the benchmark and print the tables."""
    options = parse_args()
    with contextlib.ExitStack() as stack:
        directory = stack.enter_context(project.temporary_project(options.modules))
        seconds, size = project.measure_import(directory)
        setups = create_setups(stack, options.db, directory)
        samples = measure(setups, options)
    print(f"The project's imports take {seconds:.2f} s and {size / 1e6:.0f} MB.\n")
    print_tables(samples)


def create_setups(
    stack: contextlib.ExitStack, kind: str, directory: Path
) -> dict[str, Setup]:
    """Start the servers, which `stack` stops, and return the setup of each worker."""
    setup = stack.enter_context(preloading_setup(kind, directory))
    setups = {PLAIN: replace(setup, flags=[]), PRELOAD: setup}
    if missing := load_system("celery").missing_install_commands():
        print(f"Celery is skipped: {', '.join(missing)}", file=sys.stderr)
    else:
        url = stack.enter_context(running_redis()).url
        environment = setup.environment | {"BENCHMARK_BROKER": url}
        setups[CELERY] = Setup(setup.db_settings, environment)
    return setups


def measure(setups: dict[str, Setup], options: argparse.Namespace) -> Samples:
    """Measure the workers in turns, so that a change in load affects them all."""
    samples: Samples = defaultdict(list)
    for turn in range(1, options.turns + 1):
        for name, setup in setups.items():
            sizes = [size / MIB for size in setup.measure_memory(options.memory_jobs)]
            seconds = setup.measure_cpu(options.cpu_jobs)
            samples["memory", name].append(sum(sizes))
            samples["CPU", name].append(seconds)
            if name == CELERY:
                samples["memory", CELERY_ALONE].append(sizes[0])
            progress = f"{name}: {sum(sizes):,.0f} MiB, {seconds:.3f} s"
            print(f"{turn}/{options.turns} {progress}", file=sys.stderr, flush=True)
    return dict(samples)


def print_tables(samples: Samples) -> None:
    """Print the median of each figure, and of each ratio within a turn."""
    print("| worker | PSS, MiB | CPU seconds per job |\n|---|--:|--:|")
    for name in dict.fromkeys(name for _, name in samples):
        cells = [
            text.format(median(samples[key])) if (key := (of, name)) in samples else ""
            for of, text in FORMATS.items()
        ]
        print(f"| {name} | {' | '.join(cells)} |")
    print("\n| --preload | compared with | ratio | goal |\n|---|---|--:|---|")
    for (of, name), figures in samples.items():
        if name == PRELOAD:
            continue
        pairs = zip(samples[of, PRELOAD], figures, strict=True)
        ratio, verdict = median(ours / theirs for ours, theirs in pairs), ""
        if goal := GOALS.get((of, name)):
            verdict = f"at most {goal}: {'met' if ratio <= goal else 'missed'}"
        print(f"| {of} | {name} | {ratio:.2f} | {verdict} |")


def parse_args() -> argparse.Namespace:
    parser = create_parser("preload", __doc__, db="postgres", turns=3)
    add = parser.add_argument
    add("--modules", type=int, default=project.MODULES, help="the project's size")
    add("--memory-jobs", type=int, default=400, help="jobs before memory is read (400)")
    add("--cpu-jobs", type=int, default=20, help="jobs whose CPU time is read (20)")
    options = parser.parse_args()
    if min(options.turns, options.modules, options.cpu_jobs) < 1:
        parser.error("--turns, --modules and --cpu-jobs must be at least 1")
    if options.memory_jobs < PROCESSES:
        parser.error(f"--memory-jobs must be at least {PROCESSES}, one for each child")
    return options


if __name__ == "__main__":
    run_program(main)
