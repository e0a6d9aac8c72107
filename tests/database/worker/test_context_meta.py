"""context.meta refuses changes, and is otherwise as good as a plain dict."""

import copy
import json
import operator
import pickle

import pytest

from django_leasequeue.models import Job
from django_leasequeue.testing import run_jobs
from tests.support.job_rows import temporary_task
from tests.support.task_runs import make_claimed_job, make_context

META = {"user": {"id": 1}, "tags": ["b", "a"], "rows": [{"sent": False}]}


@pytest.fixture
def meta():
    return make_context(make_claimed_job(meta=json.dumps(META))).meta


@pytest.mark.parametrize(
    "change",
    [
        lambda value: operator.setitem(value, "mailed", True),
        lambda value: operator.delitem(value, "id"),
        lambda value: operator.ior(value, {"mailed": True}),
        lambda value: value.clear(),
        lambda value: value.pop("id"),
        lambda value: value.popitem(),
        lambda value: value.setdefault("mailed", True),
        lambda value: value.update(mailed=True),
    ],
)
def test_dicts_refuse_changes(meta, change):
    for value in (meta, meta["user"], meta["rows"][0]):
        with pytest.raises(TypeError, match="read-only"):
            change(value)
    assert meta == META


@pytest.mark.parametrize(
    "change",
    [
        lambda value: operator.setitem(value, 0, "c"),
        lambda value: operator.delitem(value, 0),
        lambda value: operator.iadd(value, ["c"]),
        lambda value: operator.imul(value, 2),
        lambda value: value.append("c"),
        lambda value: value.clear(),
        lambda value: value.extend("c"),
        lambda value: value.insert(0, "c"),
        lambda value: value.pop(),
        lambda value: value.remove("a"),
        lambda value: value.reverse(),
        lambda value: value.sort(),
    ],
)
def test_lists_refuse_changes(meta, change):
    with pytest.raises(TypeError, match="read-only"):
        change(meta["tags"])
    assert meta == META


def test_copies_can_be_changed(meta):
    for shallow in (meta.copy(), copy.copy(meta), meta | {}, {**meta}):
        assert (type(shallow), shallow) == (dict, META)
    for deep in (
        copy.deepcopy(meta),
        pickle.loads(pickle.dumps(meta)),
        json.loads(json.dumps(meta)),
    ):
        deep["tags"].sort()
        assert deep == {**META, "tags": ["a", "b"]}
    assert repr(meta) == repr(META)


@pytest.mark.django_db
def test_meta_can_be_passed_on():
    def follow(meta: dict[str, object], tags: list[str], pair: tuple[int, list[str]]):
        tags.append("c")
        return meta, tags, pair

    def lead(context):
        meta = context.meta
        bound = follower.using(meta=meta)
        bound.dispatch(meta, tags=meta["tags"], pair=(1, meta["tags"]))
        Job.objects.dispatch_many([bound.spec(meta, meta["tags"], (1, meta["tags"]))])
        assert context.step("read", lambda: meta) == META
        assert context.each("tags", meta["tags"], str) is None
        context.progress(1, 2, data=meta["rows"])
        return meta

    with (
        temporary_task(follow, name="tests.follow") as follower,
        temporary_task(lead, name="tests.lead", takes_context=True) as leader,
    ):
        leader.using(meta=META).dispatch()
        run_jobs()
        first, *others = Job.objects.order_by("pk")
        assert first.result == META
        assert [(job.meta, job.result) for job in others] == [
            (META, [META, ["b", "a", "c"], [1, ["b", "a"]]])
        ] * 2
