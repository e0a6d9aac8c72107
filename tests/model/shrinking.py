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
    # After a success, go on with the candidate at the same position.
    position = failed_in_a_row = 0
    candidates = list(_smaller(calls))
    while error and failed_in_a_row < len(candidates) and clock.now() < deadline:
        candidate = candidates[position % len(candidates)]
        if (found := _failure(candidate)) and _kind(found) == _kind(error):
            error, candidates, failed_in_a_row = found, list(_smaller(candidate)), 0
        else:
            position, failed_in_a_row = position + 1, failed_in_a_row + 1
    return error


def _failure(calls):
    comparison = Comparison()
    try:
        for call in calls:
            comparison.step(call)
    except Exception as error:
        return error
    return None


def _kind(error):
    # A candidate may be invalid: it names a job that was never added, or is refused.
    return type(error), "ValueError" in str(error)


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
        for index in reversed(range(len(value))) if len(value) > 1 else ():
            yield value[:index] + value[index + 1 :]
        for index, item in enumerate(value):
            for items in (*_unpacked(item), *([one] for one in _smaller(item))):
                yield value[:index] + items + value[index + 1 :]


def _unpacked(item):
    """Yield the calls of which this one consists."""
    match item:
        case Call("atomic", {"calls": calls}):
            yield calls
        case Call("dispatch_many", {"specs": specs}):
            yield [Call("dispatch", spec) for spec in specs]
        case Call("chain", {"stages": stages}):
            yield [Call("dispatch_many", {"specs": specs}) for specs in stages]
