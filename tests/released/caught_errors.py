"""Tasks for 0.2.0 whose work depends on what it guesses about their caught errors.

The guesses read a task's source, variables and bytecode, so don't tidy these tasks or move
their common lines to helpers. Capital letters are the calls that follow from a failure or
from the end of a loop.
"""

import logging
from contextlib import suppress
from itertools import islice

from django_leasequeue import Snooze, task
from tests.released.handover import call

NAMES = ["a", "b", "c"]
logger = logging.getLogger(__name__)
long_task = task(takes_context=True)


# Whether the task or a library has raised


@long_task
def raise_after_another_step(context):
    has_failed = False
    for name in "ab":
        try:
            context.step(name, call, name, "a")
        except OSError:
            has_failed = True
    if has_failed:
        raise ValueError


@long_task
def meet_an_outage_after_another_step(context):
    for name in "ab":
        with suppress(OSError):
            context.step(name, call, name, "a")
            break
    call("X", "X", ValueError)


# Exceptions in variables


@long_task
def collect_the_exception(context):
    failed = []
    try:
        context.step("a", call, "a", "a")
    except OSError as error:
        context.step("b", call, "b")
        failed.append(("a", error))
    if failed:
        raise ValueError


@long_task
def log_the_exception(context):
    try:
        context.step("a", call, "a", "a")
    except OSError:
        context.step("b", call, "b")
        logger.exception("Declined")
    if context.attempt == 1:
        raise ValueError


@long_task
def raise_the_last_error(context):
    last = None
    for name in context.each("names", NAMES):
        try:
            context.step(name, call, name, "ac")
        except OSError as error:
            last = error
    if last is not None:
        raise last


# Sizes of variables


@long_task
def list_and_sleep(context):
    failed = []
    try:
        context.step("a", call, "a", "a")
    except OSError:
        failed.append("a")
    context.step("b", call, "b")
    context.sleep("pause", 60)
    if failed:
        raise ValueError


@long_task
def tolerate_and_sleep(context):
    with suppress(OSError):
        context.step("a", call, "a", "a")
    context.step("b", call, "b")
    context.sleep("pause", 60)
    if context.attempt == 1:
        raise ValueError


@long_task
def count_up_to_a_threshold(context):
    failed = 0
    for name in context.each("names", NAMES):
        try:
            context.step(name, call, name, "ac")
        except OSError:
            failed += 1
    if failed >= 1:
        raise ValueError


# The source after the loop


@long_task
def list_failures(context):
    failed = []
    for name in context.each("names", NAMES):
        try:
            context.step(name, call, name, "ac")
        except OSError:
            failed.append(name)
    if failed:
        raise ValueError(failed)
    return context.step("purge", call, "P")


@long_task
def log_failures(context):
    failed = []
    for name in context.each("names", NAMES):
        try:
            context.step(name, call, name, "a")
        except OSError:
            call("R")
            failed.append(name)
    if failed:
        logger.info(failed)
    return context.step("purge", call, "P")


@long_task
def list_some_and_refund_others(context):
    failed, refunds = [], 0
    for name in context.each("names", NAMES):
        try:
            context.step(name, call, name, "ab", KeyError if name == "a" else OSError)
        except KeyError:
            call("R")
            refunds += 1
        except OSError:
            call("F")
            failed.append(name)
    if failed:
        raise ValueError


@long_task
def count_and_snooze(context):
    failed = 0
    for name in context.each("names", NAMES):
        try:
            context.step(name, call, name, "a")
        except OSError:
            call("F")
            failed += 1
        if name == "b":
            context.sleep("pause", 60)
    if failed > 0:
        raise Snooze(60)


@long_task
def nest_loops(context):
    failed = {}
    for group in context.each("names", ["ab", "cd"]):
        for name in context.each(group, list(group)):
            try:
                context.step(name, call, name, "ac")
            except OSError as error:
                failed[name] = str(error)
    if failed:
        raise ValueError(failed)


@long_task
async def set_a_flag_in_a_coroutine(context):
    has_failed = False
    async for name in context.aeach("names", NAMES):
        try:
            await context.astep(name, call, name, "ac")
        except OSError:
            has_failed = True
    if has_failed:
        raise ValueError


@long_task
def break_at_the_second_failure(context):
    failed = []
    for name in context.each("names", [*NAMES, "d"]):
        try:
            context.step(name, call, name, "ac")
        except OSError:
            failed.append(name)
        if len(failed) == 2:
            break
    if failed:
        raise ValueError


# Lost failures, which the source reveals too


def _call_without_steps(context):
    failed = []
    for name in context.each("names", NAMES):
        try:
            call(name, "a")
        except OSError:
            failed.append(name)
    if failed:
        raise ValueError
    return context.step("purge", call, "P")


@long_task
def fail_without_steps(context):
    return _call_without_steps(context)


@long_task
def suppress_a_lost_failure(context):
    with suppress(ValueError):
        _call_without_steps(context)


@long_task
def fail_in_a_chunk(context):
    failed = []
    for chunk in context.each("names", NAMES, chunk_size=2):
        try:
            context.step(chunk[-1], call, chunk[-1], "b")
        except OSError:
            failed.extend(chunk)
    if failed:
        raise ValueError
    call("P")


@long_task
async def return_a_failure_in_an_inner_loop(context):
    failed = []
    async for group in context.aeach("names", ["abc", "d"]):
        async for name in context.aeach(group, list(group)):
            if await context.astep(name, call, name) == "a":
                failed.append(name)
    if failed:
        raise ValueError
    call("P")


# The instruction that leaves the loop


@long_task
def take_two_items(context):
    for name in islice(context.each("names", NAMES), 2):
        context.step(name, call, name)
    context.sleep("pause", 60)


@long_task
def break_at_a_count(context):
    for count, name in enumerate(context.each("names", NAMES), 1):
        context.step(name, call, name)
        if count == 2:
            break
    context.sleep("pause", 60)
    return name


@long_task
def leave_by_an_error(context):
    for turn in range(2):
        with suppress(OSError):
            for name in context.each("names", NAMES):
                context.step(name, call, name)
                call(name.upper(), "B")
            return
        context.sleep(f"pause:{turn}", 60)


# The tasks that a deploy puts in the place of those above. 0.2.0 can't run them.


@long_task
def retry_failed_items(context):
    failed = []
    for name in context.each("names", NAMES, retry_failed=True):
        try:
            context.step(name, call, name, "ac")
        except OSError:
            failed.append(name)
    if len(failed) >= 1:
        raise ValueError(failed)
    return context.step("purge", call, "P")


@long_task
def retry_failed_inner_items(context):
    failed = {}
    for group in context.each("names", ["ab", "cd"]):
        for name in context.each(group, list(group), retry_failed=True):
            try:
                context.step(name, call, name, "ac")
            except OSError as error:
                failed[name] = str(error)
    if len(failed) >= 1:
        raise ValueError(failed)


@long_task
def retry_failed_chunks(context):
    failed = []
    for chunk in context.each("names", NAMES, chunk_size=2, retry_failed=True):
        try:
            context.step(chunk[-1], call, chunk[-1], "b")
        except OSError:
            failed.extend(chunk)
    if failed:
        raise ValueError
    call("P")
