"""Small programs for the combinations of rules that few seeds generate."""

import pytest

from tests.programs.comparison import list_single_faults
from tests.programs.execution import Fault
from tests.programs.retries.execution import check

# Each program starts with this helper, whose step fails in the first attempt for item 0.
START = """\
def program(context, shop):
    failed = []
    def charge(name, item, settle=False):
        name, fails = f"{name}:{item}", (item, shop.attempt) == (0, 1)
        try:
            context.step(name, lambda: shop.work(name, error="Declined" if fails else None))
        except Declined as error:
            if settle:
                context.step(f"settle:{name}", shop.work, f"settle:{name}")
            return [error]
        return []
"""
EXAMPLES = {
    "innermost loop decides": """
    for outer in (True, False):
        for a in context.each(f"outer:{outer}", [0], retry_failed=outer):
            for b in context.each(f"inner:{outer}", [0, 1], retry_failed=not outer):
                charge(outer, b)
    if shop.attempt == 1:
        raise Incomplete
    """,
    "fallback settles only the errors that aren't raised": """
    for a in context.each("loop", [0, 1], retry_failed=True):
        charge("dropped", a, settle=True)
        failed += charge("raised", a, settle=True)
    if failed:
        raise Incomplete from ExceptionGroup("", failed)
    """,
    "step outside the loop fails the attempt": """
    for a in context.each("loop", [0, 1], retry_failed=True):
        charge("inside", a)
    for error in charge("outside", 0):
        raise error
    """,
    "loop gives up, and the task sleeps before it raises": """
    for a in context.each("loop", [0, 1], retry_failed=True):
        if failed := charge("card", a):
            break
    context.sleep("nap", DAY)
    assert not failed
    """,
    "loop gives up for the failures of an earlier loop": """
    for a in range(2):
        for b in context.each(f"loop:{a}", [0, 1], retry_failed=True):
            failed += charge(a, a + b)
            if failed:
                break
    context.sleep("nap", DAY)
    if failed:
        helpers.fail()
    """,
    "inner loop that gives up by raising": """
    for a in context.each("outer", [0, 1], retry_failed=True):
        for b in context.each(f"inner:{a}", [0, 1], retry_failed=True):
            failed += charge(a, a + b)
            assert not failed
""",
}


@pytest.mark.parametrize("guesses", [True, False])
@pytest.mark.parametrize("name", EXAMPLES)
def test_deploy_after_every_call(name, guesses):
    check(START + EXAMPLES[name], Fault("shutdown"), guesses=guesses)


@pytest.mark.slow
@pytest.mark.parametrize("name", EXAMPLES)
def test_each_fault_alone(name):
    source = START + EXAMPLES[name]
    for fault in list_single_faults(check(source, Fault())):
        check(source, fault)
