"""Shrink calls on which the real queue disagrees with the model to a few that still do.

Hypothesis shrinks the random choices. That gets nowhere here, because each choice depends on the
state that the earlier calls have left. This shrinks the calls themselves.
"""

from django_leasequeue import clock
from tests.model.comparison import Comparison
from tests.model.reference import Call

# Arguments that no call can do without.
_REQUIRED = {"name", "id", "job", "jobs", "token", "queues", "run", "calls", "specs"}


def shrink(calls, seconds=120):
    """Return the error of the smallest failing calls that were found. Its note lists them.

    Returns None if the calls don't fail again.
    """
    deadline, error = clock.now() + seconds, _failure(calls)
    for variants in (_fewer, _smaller) if error else ():
        candidates = list(variants(error.calls))
        # After a success, the search goes on at the same position among the new candidates.
        position = misses = 0
        while misses < len(candidates) and clock.now() < deadline:
            found = _failure(candidates[position % len(candidates)])
            if found and _kind(found) == _kind(error):
                error, candidates, misses = found, list(variants(found.calls)), 0
            else:
                position, misses = position + 1, misses + 1
    return error


def _failure(calls):
    comparison = Comparison()
    try:
        for call in calls:
            comparison.step(call, compare=call is calls[-1])
    except Exception as error:
        return error
    return None


def _kind(error):
    # A candidate may be invalid: it names a job that was never added, or is refused.
    return type(error), "ValueError" in str(error)


def _fewer(calls):
    """Yield the calls with some of them left out or one unpacked, from the last to the first."""
    for start in reversed(range(0, len(calls) - 4, 4)):
        yield calls[:start] + calls[start + 4 :]
    for index in reversed(range(len(calls))):
        for items in ([], *_unpacked(calls[index])):
            if len(calls) > 1 or items:
                yield calls[:index] + items + calls[index + 1 :]


def _smaller(value):
    """Yield copies of the value with one part left out or simplified."""
    if isinstance(value, Call):
        yield from (Call(value.verb, one) for one in _smaller(value.arguments))
    elif isinstance(value, dict):
        for key in sorted(value.keys() - _REQUIRED):
            yield {name: one for name, one in value.items() if name != key}
        for key in value:
            yield from ({**value, key: one} for one in _smaller(value[key]))
    elif isinstance(value, list):
        yield from _fewer(value)
        for index, item in enumerate(value):
            yield from (
                [*value[:index], one, *value[index + 1 :]] for one in _smaller(item)
            )


def _unpacked(item):
    """Yield the calls of which this one consists."""
    match item:
        case Call("atomic", {"calls": calls}):
            yield calls
        case Call("dispatch_many", {"specs": specs}):
            yield [Call("dispatch", spec) for spec in specs]
        case Call("chain", {"stages": stages}):
            yield [Call("dispatch_many", {"specs": specs}) for specs in stages]
