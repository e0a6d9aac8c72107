"""Small programs that once did other work through the queue than in a straight run."""

from textwrap import dedent

import pytest

from tests.programs.comparison import check, list_single_faults
from tests.programs.execution import FAULT_KINDS, Fault

EXAMPLES = {
    "caught error before a sleep": """
        def program(context, shop):
            try:
                context.step("charge", shop.work, "charge", error="Declined")
            except Declined as error:
                context.sleep("nap", DAY)
                context.step("invoice", shop.work, "invoice", error.amount)
    """,
    "row that stops matching before its item ends": """
        def program(context, shop):
            def handle(row):
                context.step(f"mark:{row.pk}", shop.close, f"mark:{row.pk}", 1, pk=row.pk)
                context.atomic_step(f"book:{row.pk}", shop.book, f"book:{row.pk}")
            context.each("rows", shop.rows(1), handle)
    """,
    "row that is added between two keys": """
        def program(context, shop):
            def handle(row):
                context.step(f"add:{row.pk}", shop.add_row, f"add:{row.pk}", 2)
            context.each("rows", shop.rows(2), handle)
    """,
    "failure or crash before a step in a finally block": """
        def program(context, shop):
            try:
                context.step("work", shop.work, "work")
            finally:
                context.step("cleanup", shop.work, "cleanup")
    """,
    "dispatched job in an async task": """
        async def program(context, shop):
            job, _ = await context.astep("mail", shop.mail, "mail")
            await context.asleep("nap", DAY)
            return job.args
    """,
    "total of a plain loop": """
        def program(context, shop):
            total = 0
            for n in context.step("numbers", list, range(2)):
                total += context.step(f"count:{n}", shop.work, f"count:{n}")
            return total
    """,
    "signal after its wait has timed out": """
        def program(context, shop):
            try:
                context.wait_for("approval", DAY)
            except SignalTimeout:
                return context.step("ask", shop.ask, "ask", "approval", at_once=True)
    """,
    "signal that answers a reminder": """
        def program(context, shop):
            def remind():
                shop.ask("remind", "approval", at_once=True)
            return context.wait_for("approval", 3 * DAY, remind=remind, remind_every=DAY)
    """,
    "item that ends while another coroutine pauses": """
        async def program(context, shop):
            def handle(item):
                shop.work(f"item:{item}")
            async def pause():
                await context.astep("work", shop.work, "work")
                await context.asleep("nap", DAY)
            await gather(context.aeach("loop", range(2), handle), pause())
    """,
    "library error between a replayed error and its fallback": """
        def program(context, shop):
            try:
                context.step("charge", shop.work, "charge", error="Declined")
            except Declined:
                shop.look_up("read")
                context.step("invoice", shop.work, "invoice")
            context.sleep("nap", DAY)
    """,
}
examples = pytest.mark.parametrize(
    "source",
    [dedent(source).strip() for source in EXAMPLES.values()],
    ids=list(EXAMPLES),
)


@examples
def test_faults_at_all_points_together(source):
    for kind in FAULT_KINDS:
        check(source, Fault(kind))


@pytest.mark.slow
@examples
def test_each_fault_alone(source):
    for fault in list_single_faults(check(source, Fault())):
        check(source, fault)
