"""Equivalent ways to catch, keep and raise the errors of steps.

In the snippets, `failed` is the variable that keeps the failures, and `item` is their key.
"""

from typing import NamedTuple

from tests.programs.generator import indent


class Tally(NamedTuple):
    """A way to keep failures. Only some can tell their `count`, or list their `errors`."""

    empty: str
    add: str
    conditions: list
    count: str | None = None
    errors: str | None = None


NOT_EMPTY = ["failed", "len(failed) > 0", "len(failed) >= 1", "bool(failed)"]
TALLIES = {
    "list": Tally(
        "[]", "failed.append(item)", [*NOT_EMPTY, "failed != []"], "len(failed)"
    ),
    "tuple": Tally("()", "failed = (*failed, item)", ["failed"], "len(failed)"),
    "set": Tally("set()", "failed.add(item)", ["len(failed)"], "len(failed)"),
    "flag": Tally("False", "failed = True", ["failed", "failed is True"]),
    "inverted flag": Tally("True", "failed = False", ["not failed"]),
    "last error": Tally("None", "failed = error", ["failed is not None"]),
    "counter": Tally("0", "failed += 1", ["failed", "0 < failed"], "failed"),
    "totals": Tally("{'n': 0}", "failed['n'] += 1", ["failed['n']"], "failed['n']"),
    "errors": Tally(
        "[]", "failed.append(error)", ["any(failed)"], "len(failed)", "failed"
    ),
    "dictionary": Tally(
        "{}", "failed[item] = error", ["failed"], "len(failed)", "[*failed.values()]"
    ),
    "object": Tally(
        "helpers.Summary()",
        "failed.add(error)",
        ["failed.errors"],
        "len(failed.errors)",
        "failed.errors",
    ),
}
CATCHES = ["except", "function", "with"]
# Statements that end a run without naming a cause, and statements that name one.
RAISES = ["raise Incomplete", "helpers.fail()", "assert False", "raise Snooze(1)"]
RAISES_FROM = [
    "raise {}",
    "raise Incomplete from {}",
    "raise ExceptionGroup('', [{}])",
    "helpers.fail({})",
]


def catch(way, call, handler):
    """Return lines that make a call, and run the lines of `handler` for its `error`."""
    if way == "except":
        return ["try:", *indent([call]), "except Declined as error:", *indent(handler)]
    if way == "function":
        return [f"if error := {catch_in_helper(call)}:", *indent(handler)]
    lines = ["with helpers.catching() as caught:", *indent([call])]
    return [*lines, "for error in caught:", *indent(handler)]


def catch_in_helper(call):
    """Turn a call into an expression for its error."""
    helper = "await helpers.acatch" if call.startswith("await") else "helpers.catch"
    return f"{helper}({call.removeprefix('await ').replace('(', ', ', 1)}"
