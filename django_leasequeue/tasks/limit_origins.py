"""Record where a job's limits came from, so that those from the code can follow a deploy.

    trace_context: {"limits": {"code": "5d0e3a91c2b7", "given": ["rate"]}}

A job that has never had a limit needs no record, and 0.6.0 wrote none.
"""

from __future__ import annotations

from collections.abc import Collection
from functools import lru_cache
from hashlib import blake2b
from typing import TYPE_CHECKING, Any, NamedTuple

from django_leasequeue.concurrency import Limit, get_queue_limit_key
from django_leasequeue.conf import conf

if TYPE_CHECKING:
    from django_leasequeue.tasks.options import TaskOptions

_KEY = "limits"


class LimitOrigin(NamedTuple):
    """The origin of a job's limits."""

    # The digest of the declarations that the limits match. It is "" if they may match
    # none, and None if they were stored by 0.6.0.
    code: str | None
    # The sources whose limits came from using(), change() or a function. See get_source().
    given: frozenset[str] = frozenset()

    @classmethod
    def read(cls, trace_context: object, has_limits: object = True) -> LimitOrigin:
        """Return the origin in a job's decoded trace context."""
        match trace_context:
            case {"limits": {"code": str() | None as code, "given": [*given]}}:
                return cls(code, frozenset(map(str, given)))
        return cls(None if has_limits else "")

    def add_to(self, trace_context: object) -> dict[str, Any]:
        """Return a copy of a trace context that records this origin."""
        context = trace_context if isinstance(trace_context, dict) else {}
        return context | {_KEY: {"code": self.code, "given": sorted(self.given)}}

    def with_given(
        self, options: Collection[str], limits: list[Limit], queue: str
    ) -> LimitOrigin:
        """Return the origin of a job that has been given `limits` for these options."""
        sources = {
            get_source(limit, queue) for limit in limits if limit.option in options
        }
        return self._replace(given=self.given.union(options, sources))


def copy_origin(source: object, target: Any) -> Any:
    """Return the trace context `target`, with the origin of `source` instead of its own."""
    if isinstance(source, dict) and _KEY in source:
        return LimitOrigin.read(source).add_to(target)
    if isinstance(target, dict) and _KEY in target:
        return {name: target[name] for name in target if name != _KEY} or None
    return target


def get_source(limit: Limit, queue: str) -> str:
    """Return what would declare a job's limit: "concurrency", "rate" or "queue"."""
    return "queue" if limit.key == get_queue_limit_key(queue) else limit.option


def get_code_digest(task: TaskOptions, queue: str) -> str:
    """Return a digest of the limits that the task and the queue declare."""
    return hash_values(*task.concurrency_keys, *task.rates, *conf.limits(queue))


@lru_cache(maxsize=4096)
def hash_values(*values: object) -> str:
    """Return a short digest of some values, which is the same in every process."""
    return blake2b(repr(values).encode(), digest_size=6).hexdigest()
