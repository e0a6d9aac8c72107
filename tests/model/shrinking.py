"""Reduce a failing sequence of calls to a short one that still fails in the same way.

Hypothesis shrinks the random choices, which is ineffective here because each choice
depends on the state left by the earlier calls. This module shrinks the calls
themselves.
"""

from django_leasequeue import clock
from tests.model.comparison import Comparison
from tests.model.reference import Call

# Required arguments, which shrinking never removes.
_REQUIRED_ARGUMENTS = {
    "name",
    "id",
    "job",
    "jobs",
    "token",
    "queues",
    "run",
    "calls",
    "specs",
    "key",
    "cost",
    "outcomes",
}


def shrink(calls, seconds=120):
    """Shrink the calls, and return the error raised by the smallest failing sequence.

    The error's note lists the calls. Return None if the failure can't be reproduced.
    """
    deadline, error = clock.now() + seconds, _run_and_get_error(calls)
    for variants in (_shorter_variants, _simpler_variants) if error else ():
        candidates = list(variants(error.calls))
        # After a successful reduction, continue at the same position in the new list of
        # candidates.
        position = misses = 0
        while misses < len(candidates) and clock.now() < deadline:
            new_error = _run_and_get_error(candidates[position % len(candidates)])
            if new_error and _error_signature(new_error) == _error_signature(error):
                error, candidates, misses = (
                    new_error,
                    list(variants(new_error.calls)),
                    0,
                )
            else:
                position, misses = position + 1, misses + 1
    return error


def _run_and_get_error(calls):
    comparison = Comparison()
    try:
        for call in calls:
            comparison.step(call, compare=call is calls[-1])
    except Exception as error:
        return error
    return None


def _error_signature(error):
    # Distinguish the original failure from that of an invalid candidate, which refers
    # to a job that was never added or is rejected with ValueError.
    return type(error), "ValueError" in str(error)


def _shorter_variants(calls):
    """Yield variants of the list with some calls removed or one call unpacked, last call first."""
    for start in reversed(range(0, len(calls) - 4, 4)):
        yield calls[:start] + calls[start + 4 :]
    for index in reversed(range(len(calls))):
        for items in ([], *_unpack_call(calls[index])):
            if len(calls) > 1 or items:
                yield calls[:index] + items + calls[index + 1 :]


def _simpler_variants(value):
    """Yield copies of the value with one part removed or simplified."""
    if isinstance(value, Call):
        yield from (
            Call(value.operation, part) for part in _simpler_variants(value.arguments)
        )
    elif isinstance(value, dict):
        for key in sorted(value.keys() - _REQUIRED_ARGUMENTS):
            yield {name: part for name, part in value.items() if name != key}
        for key in value:
            yield from ({**value, key: part} for part in _simpler_variants(value[key]))
    elif isinstance(value, list):
        yield from _shorter_variants(value)
        for index, item in enumerate(value):
            yield from (
                [*value[:index], part, *value[index + 1 :]]
                for part in _simpler_variants(item)
            )


def _unpack_call(item):
    """Yield the list of calls that a compound call (transaction, batch or chain) consists of."""
    match item:
        case Call("atomic", {"calls": calls}):
            yield calls
        case Call("dispatch_many", {"specs": specs}):
            yield [Call("dispatch", spec) for spec in specs]
        case Call("chain", {"stages": stages}):
            yield [Call("dispatch_many", {"specs": specs}) for specs in stages]
