"""Two calls from two connections end as one of their orders would, or in a documented way.

The usual run has the scenes that matter most, and a few stops of a few random scenes. With a
higher DEPTH it has every scene, and every stop of more random ones. A failure prints its scene:
keep it in FOUND of scenes.py.
"""

import random
import re
from pathlib import Path

import pytest

from django_leasequeue.models import Job
from tests.model.documented_races import Way
from tests.model.driver import Driver
from tests.model.pairs import Disagreement, Race, random_scene, two_actors
from tests.model.scenes import FOUND, SCENES
from tests.support.helpers import DEPTH

DOCS = Path(__file__).parents[2] / "docs"
USUAL = [
    "dedup-free-replace-replace",
    "dedup-pending-replace-postpone-atomic",
    "dedup-pending-replace-cancel",
    "dedup-pending-postpone-claim",
    "dedup-running-rerun-success",
    "dedup-running-rerun-cancel-atomic",
    "dedup-running-extend-retry_later-atomic",
    "dedup-finished-skip-retry",
    "keys-same-other",
    "keys-full-success",
    "supersedes-pending-claim",
    "supersedes-running-release-atomic",
    "actions-running-cancel-retry_later-atomic",
    "chains-succeeded_without_id-retry-check",
    "chains-just_failed-retry-check",
    "transactions-running-cancel_rerun-success",
]


@pytest.fixture
def actors():
    with two_actors() as both:
        yield both


def stop_each_call(actors, scene):
    race = Race(actors, scene)
    race.stop_at_each_statement()
    race.swap()
    race.stop_at_each_statement()


@pytest.mark.parametrize("name", USUAL if DEPTH == 1 else SCENES)
def test_scene(actors, name):
    stop_each_call(actors, SCENES[name])


@pytest.mark.parametrize("name", FOUND)
def test_scene_that_once_failed(actors, name):
    stop_each_call(actors, FOUND[name])


@pytest.mark.parametrize("seed", [2] if DEPTH == 1 else range(20 * DEPTH))
def test_random_scene(actors, seed):
    stop_each_call(actors, random_scene(random.Random(seed)))


@pytest.mark.parametrize("seed", range(1000, 1002 if DEPTH == 1 else 1000 + 15 * DEPTH))
def test_random_scene_with_both_calls_stopped(actors, seed):
    choices = random.Random(seed)
    race = Race(actors, random_scene(choices))
    for _ in range(4):
        race.run([choices.randint(1, 10), choices.randint(1, 10)])
        race.swap()


def test_a_write_without_a_guard_is_found(actors, monkeypatch):
    def remove(self, jobs):
        if Job.objects.filter(status="running").exists():
            return {"running": set(jobs)}
        Job.objects.all().delete()
        return {"removed": set(jobs)}

    monkeypatch.setattr(Driver, "remove", remove)
    with pytest.raises(Disagreement, match=r"\[\{'removed': \{1\}\}, \{\(1, 1\)\}\]"):
        stop_each_call(actors, SCENES["actions-pending-remove-claim"])


@pytest.mark.parametrize("way", Way)
def test_each_exception_names_its_section_of_the_docs(way):
    page, anchor = way.value[0].split("#")
    headings = re.findall(r"^#+ (.*)", (DOCS / page).read_text(), re.MULTILINE)
    assert anchor in [heading.lower().replace(" ", "-") for heading in headings]
