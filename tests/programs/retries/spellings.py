"""The ways in which a task catches the errors of steps, and ends its attempt."""

from tests.programs.generator import indent

CATCHES = ["ERRORS", "Exception", "helper", "with"]
# The statements that end an attempt. `{}` is an error that the task has caught.
RETRIES_FROM = [
    "raise Retry() from {}",
    "raise Retry() from ExceptionGroup('', [{}])",
    "raise Snooze(1) from {}",
]
RAISES_FROM = [
    "raise {}",
    "raise Incomplete from {}",
    "raise ExceptionGroup('', [{}])",
    "raise Discard from {}",
    "raise Cancel from {}",
]
BARE_RAISES = [
    "raise Incomplete",
    "raise Retry",
    "raise Snooze(1)",
    "raise Discard",
    "raise Cancel",
]
UNRELATED_RETRIES = ["raise Retry from None", "raise Snooze(1) from None"]


def catch(way, call, error, handler):
    """Return lines that make a call, and run `handler` with its error in the variable `error`."""
    if way == "helper":
        helper = "await acatch" if call.startswith("await") else "catch"
        arguments = call.removeprefix("await ").replace("(", ", ", 1)
        return [f"if {error} := {helper}({arguments}:", *indent(handler)]
    if way == "with":
        lines = ["with catching() as caught:", *indent([call])]
        return [*lines, f"for {error} in caught:", *indent(handler)]
    return ["try:", *indent([call]), f"except {way} as {error}:", *indent(handler)]
