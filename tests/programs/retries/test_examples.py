"""Small programs with the attempts that the rules prescribe. These test the oracle too."""

from textwrap import dedent, indent

import pytest

from tests.programs.comparison import list_single_faults
from tests.programs.execution import INTERRUPTIONS, Fault
from tests.programs.retries.execution import check
from tests.programs.retries.spellings import CATCHES, RETRIES_FROM, catch

START = """\
def program(context, shop):
    def work(name):
        context.step(name, shop.work, name)
    def charge(name, failures=1):
        context.step(name, shop.charge, name, failures)
    def is_first():
        return not shop.count_retries("first")
"""
# Maps a name to a program, and to the calls and the ending of its first attempts.
EXAMPLES = {
    "retry continues at the failed item": (
        """
        context.each("loop", "a b c".split(), lambda x: shop.charge(x, int(x == "b")))
        """,
        ["a b: to be retried", "b c: succeeded"],
    ),
    "item can't return with a caught error": (
        """
        context.each("loop", ["a", "b"], lambda x: catch(charge, x))
        """,
        ["a: refused", "a b: refused", "b: succeeded"],
    ),
    "item may return after a fallback": (
        """
        context.each("loop", ["a", "b"], lambda x: catch(charge, x) and work(x * 2))
        """,
        ["a aa b bb: succeeded"],
    ),
    "item may return after the fallback of a step that has failed inside": (
        """
        def handle(x):
            if catch(context.step, "pay", charge, x):
                work("invoice")
        context.each("loop", ["a"], handle)
        """,
        ["a invoice: succeeded"],
    ),
    "sleep makes no error final": (
        """
        error = catch(charge, "a")
        context.sleep("nap", DAY)
        if error:
            raise error
        """,
        ["a: to be retried", "a: succeeded"],
    ),
    "wait makes an error final": (
        """
        error = catch(charge, "a")
        with suppress(SignalTimeout):
            context.wait_for("answer", DAY)
        if error:
            raise error
        """,
        ["a: failed"],
    ),
    "finished item makes an error final": (
        """
        catch(charge, "a")
        context.each("loop", ["b", "c"], lambda x: shop.charge(x, int(x == "c")))
        """,
        ["a b c: to be retried", "c: succeeded"],
    ),
    "both providers are retried": (
        """
        if catch(charge, "a"):
            charge("b")
        """,
        ["a b: to be retried", "a: succeeded"],
    ),
    "final error fails the job until it starts over": (
        """
        try:
            charge("a")
        except Declined:
            work("refund")
            raise
        """,
        ["a refund: failed", ": failed", "a: succeeded"],
    ),
    "bare Retry after a fallback is refused": (
        """
        if catch(charge, "a"):
            work("invoice")
            raise Retry
        """,
        ["a invoice: refused"],
    ),
    "manual retry doesn't replay a refused Retry": (
        """
        def pay():
            if catch(charge, "a"):
                work("invoice")
            if is_first():
                raise Retry
        context.step("pay", pay)
        """,
        ["a invoice: refused", ": succeeded"],
    ),
    "Snooze from None keeps a final error": (
        """
        if catch(charge, "a"):
            work("invoice")
        if is_first():
            raise Snooze(1) from None
        """,
        ["a invoice: snoozed", ": succeeded"],
    ),
    "Retry from a loop's error reaches the final error inside": (
        """
        def handle(x):
            try:
                charge(x)
            finally:
                work("cleanup")
        if error := catch(context.each, "loop", ["a"], handle):
            raise Retry() from error
        """,
        ["a cleanup: to be retried", "a: succeeded"],
    ),
    "error stays final in a run that doesn't reach the later step": (
        """
        if (error := catch(charge, "a")) and not is_first():
            raise error
        work("invoice")
        raise Incomplete
        """,
        ["a invoice: to be retried", ": failed"],
    ),
    "manual retry continues a cancelled job": (
        """
        work("a")
        if is_first():
            raise Cancel
        work("b")
        """,
        ["a: cancelled", "b: succeeded"],
    ),
}


def write(body):
    return START + indent(dedent(body).strip(), "    ")


def summarize(report):
    return [
        f"{' '.join(call.label for call in work)}: {ending}"
        for ending, _, work in report.shop.attempts
    ]


@pytest.mark.parametrize("name", EXAMPLES)
def test_deploy_after_every_call(name):
    body, expected = EXAMPLES[name]
    attempts = summarize(check(write(body), Fault("shutdown")))
    assert attempts[: len(expected)] == expected


@pytest.mark.slow
@pytest.mark.parametrize("name", EXAMPLES)
def test_each_interruption_alone(name):
    source = write(EXAMPLES[name][0])
    for fault in list_single_faults(check(source, Fault()), INTERRUPTIONS):
        check(source, fault)


@pytest.mark.parametrize("statement", ["Retry", "Snooze(1)", "Discard", "Cancel"])
def test_catch_all_lets_a_step_end_the_run(statement):
    body = f"""
        def poll():
            if is_first():
                raise {statement}
            shop.work("poll")
        try:
            context.step("poll", poll)
        except Exception:
            work("alert")
    """
    assert summarize(check(write(body), Fault()))[1:] == ["poll: succeeded"]


@pytest.mark.parametrize("way", CATCHES)
@pytest.mark.parametrize("ending", RETRIES_FROM)
def test_billing_loop_retries_only_its_failures(way, ending):
    charge = "charge(customer, int(customer == 'a'))"
    lines = [
        "errors = []",
        "for customer in context.step('customers', list, 'abc'):",
        *(f"    {line}" for line in catch(way, charge, "e", ["errors.append(e)"])),
        "if errors:",
        "    " + ending.format("ExceptionGroup('failed', errors)"),
    ]
    first, second = summarize(check(write("\n".join(lines)), Fault("crash", "b")))
    assert first.startswith("a b c:")
    assert second == "a: succeeded"
