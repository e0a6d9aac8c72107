"""Two concurrent calls behave as if they ran sequentially, apart from the documented races.

By default, only the most important scenarios and a few interleavings of a few random
scenarios run. With a higher REPEAT_FACTOR, every scenario runs, as does every pause point of
more random scenarios. A failure prints its scenario, which should be added to
REGRESSION_SCENARIOS in scenarios.py.
"""

import random
import re
from pathlib import Path

import pytest

from django_leasequeue.models import Job
from tests.model.documented_races import DocumentedRace
from tests.model.driver import Driver
from tests.model.pairs import ModelMismatch, ScenarioRunner, random_scenario, two_actors
from tests.model.scenarios import REGRESSION_SCENARIOS, SCENARIOS
from tests.support.helpers import REPEAT_FACTOR

DOCS = Path(__file__).parents[2] / "docs"
DEFAULT_SCENARIOS = [
    "dedup-free-replace-replace",
    "dedup-pending-replace-postpone-atomic",
    "dedup-pending-replace-cancel",
    "dedup-pending-postpone-claim",
    "dedup-running-rerun-success",
    "dedup-running-rerun-cancel-atomic",
    "dedup-running-extend-retry_later-atomic",
    "dedup-finished-skip-retry",
    "restarts-stopping-failure",
    "restarts-replaced-success",
    "debounce-backoff-debounce",
    "debounce-running-retry_later",
    "keys-same-other",
    "keys-full-success",
    "supersedes-pending-claim",
    "supersedes-running-release-atomic",
    "actions-running-cancel-retry_later-atomic",
    "termination-running-retry_later-atomic",
    "termination-end-rerun",
    "chains-succeeded_without_id-retry-check",
    "chains-just_failed-retry-check",
    "followers-last_predecessor-cancel",
    "signals-running-wait",
    "signals-suspended-suspend-atomic",
    "signals-woken-timeout",
    "live_limits-key-resume-claim",
    "live_limits-task-pause-claim",
    "shares-free-first-change",
    "transactions-running-cancel_rerun-success",
]


@pytest.fixture
def actors():
    with two_actors() as both:
        yield both


def check_all_pause_points(actors, scenario):
    runner = ScenarioRunner(actors, scenario)
    runner.pause_at_each_statement()
    runner.swap()
    runner.pause_at_each_statement()


@pytest.mark.parametrize("name", DEFAULT_SCENARIOS if REPEAT_FACTOR == 1 else SCENARIOS)
def test_scenario(actors, name):
    check_all_pause_points(actors, SCENARIOS[name])


@pytest.mark.parametrize("name", REGRESSION_SCENARIOS)
def test_regression_scenario(actors, name):
    check_all_pause_points(actors, REGRESSION_SCENARIOS[name])


@pytest.mark.parametrize(
    "seed", [2] if REPEAT_FACTOR == 1 else range(20 * REPEAT_FACTOR)
)
def test_random_scenario(actors, seed):
    check_all_pause_points(actors, random_scenario(random.Random(seed)))


@pytest.mark.parametrize(
    "seed", range(1000, 1002 if REPEAT_FACTOR == 1 else 1000 + 15 * REPEAT_FACTOR)
)
def test_random_scenario_with_both_calls_paused(actors, seed):
    rng = random.Random(seed)
    runner = ScenarioRunner(actors, random_scenario(rng))
    for _ in range(4):
        runner.run([rng.randint(1, 10), rng.randint(1, 10)])
        runner.swap()


def test_unguarded_write_is_detected(actors, monkeypatch):
    def remove(self, jobs):
        if Job.objects.filter(status="running").exists():
            return {"running": set(jobs)}
        Job.objects.all().delete()
        return {"removed": set(jobs)}

    monkeypatch.setattr(Driver, "remove", remove)
    with pytest.raises(ModelMismatch, match=r"\[\{'removed': \{1\}\}, \{\(1, 1\)\}\]"):
        check_all_pause_points(actors, SCENARIOS["actions-pending-remove-claim"])


@pytest.mark.parametrize("documented_race", DocumentedRace)
def test_each_documented_race_links_to_existing_docs_section(documented_race):
    page, anchor = documented_race.value[0].split("#")
    headings = re.findall(r"^#+ (.*)", (DOCS / page).read_text(), re.MULTILINE)
    assert anchor in [heading.lower().replace(" ", "-") for heading in headings]
