"""Fixed calls on which the real queue once disagreed with the reference model."""

from tests.model.comparison import Comparison
from tests.model.reference import call


def test_life_of_a_job():
    step = Comparison().step
    assert step(call("dispatch", name=1, dedup={"id": "a"})) == (1, "added")
    assert step(call("dispatch", name=2, after=[1])) == (2, "added")
    assert step(call("claim", token=1, queues=["default"], limit=5)) == {(1, 1)}
    assert step(call("dispatch", name=3, dedup={"id": "a"})) == (1, "skipped")
    assert step(call("settle", outcomes=[((1, 1), "Succeeded", 7)])) == ["written"]
    assert step(call("claim", token=2, queues=["default"])) == {(2, 1)}
    assert step(call("predecessors", run=(2, 1))) == [(1, "succeeded", 7)]
    assert step(call("job_wait", job=1)) == 7
