"""Write a random task that follows the four rules for retries, in one of many spellings."""

from random import Random
from typing import NamedTuple

from tests.programs.generator import Generator, indent
from tests.programs.retries import spellings
from tests.programs.retries.spellings import CATCHES, RAISES, RAISES_FROM, TALLIES


class Scope(NamedTuple):
    """The surroundings of a statement."""

    # The keys of the enclosing loops' items, and those loops' values of retry_failed.
    items: tuple = ()
    choices: tuple = ()
    # The variable that keeps the failures, and its Tally.
    failed: str | None = None
    tally: spellings.Tally | None = None
    # Whether the task raises all the errors that it keeps, and whether it counts them.
    raises_all: bool = False
    counts: bool = False
    is_in_step: bool = False
    is_in_branch: bool = False

    @property
    def retry_failed(self):
        return next((c for c in reversed(self.choices) if c is not None), None)

    def fill(self, snippet):
        return snippet.replace("failed", self.failed)


def generate(seed, spelling):
    """Return the source of `program(context, shop)`. Only the seed affects its work."""
    return RetryGenerator(seed, spelling).write()


class RetryGenerator(Generator):
    """pick() and chance() decide what the task does, and spell() how that is written."""

    def __init__(self, seed, spelling):
        super().__init__(seed)
        self.spell = Random(f"{seed}:{spelling}").choice
        self.remaining = self.random.randint(2, 6)

    def write(self):
        scope = Scope()
        body = self.block(scope, self.pick(0, 1)) + self.write_collection(scope)
        body += [*self.block(scope, 1), f"return {self.step('last', scope, 'work')}"]
        return "\n".join([f"{self.prefix}def program(context, shop):", *indent(body)])

    def block(self, scope, length):
        lines = []
        for _ in range(length):
            can_loop = self.remaining > 0 and len(scope.items) < 2
            weights = {
                self.write_step: 2,
                self.write_sleep: 2,
                self.write_fallback: 3,
                self.write_raise: 1,
                self.write_finally: 0.5,
                self.write_caught_error: 2 * bool(scope.retry_failed),
                self.write_each: 4 * can_loop,
                self.write_collection: 2 * can_loop,
                self.write_function: 2 * (can_loop and not scope.is_in_step),
            }
            [write] = self.random.choices(list(weights), list(weights.values()))
            self.remaining -= 1
            lines += write(scope) + self.look_up(scope)
        return lines

    def charge(self, scope, word="charge"):
        """Return a step that fails for some items, until one or two retries have cured it."""
        method, function = self.pick(("step", "charge"), ("atomic_step", "debit"))
        return self.step(
            word, scope, function, str(self.random.randrange(100)), method=method
        )

    def write_step(self, scope):
        return [self.pick(self.charge(scope), self.step("work", scope, "work"))]

    def write_sleep(self, scope):
        return [self.call("sleep", self.name("nap", scope), "DAY")]

    def settle(self, scope):
        if self.chance(0.2):
            return [self.charge(scope, "settle")]
        return [self.step("settle", scope, "work", "error.code")]

    def write_fallback(self, scope):
        handler = self.settle(scope) + self.block(scope, self.pick(0, 0, 0, 1))
        return spellings.catch("except", self.charge(scope), handler)

    def write_raise(self, scope):
        handler = self.pick([], self.settle(scope))
        way = "except" if handler else self.spell(CATCHES)
        # A snooze for one item retries less than a failure does, so it is no mere spelling.
        endings = ["raise Snooze(1) from {}"] if self.chance(0.4) else RAISES_FROM
        handler.append(self.spell(endings).format("error"))
        return spellings.catch(way, self.charge(scope), handler)

    def write_finally(self, scope):
        lines = ["try:", *indent([self.charge(scope)])]
        return [*lines, "finally:", *indent([self.step("cleanup", scope, "work")])]

    def write_caught_error(self, scope):
        """Catch an error that is left to the loop, and keep it if the loop will retry it."""
        way, key, handler = self.spell(CATCHES), self.name("key", scope), ["pass"]
        if scope.failed and scope.retry_failed:
            handler = [scope.fill(scope.tally.add).replace("item", key)]
            if scope.raises_all and self.chance(0.6):
                way, handler = "except", self.settle(scope) + handler
        return spellings.catch(way, self.charge(scope), handler)

    def write_function(self, scope):
        """Run a loop inside a step."""
        function = self.variable("part")
        body = self.write_collection(scope._replace(is_in_step=True))
        call = self.call("step", self.name("outer", scope), function)
        return [f"{self.prefix}def {function}():", *indent(body), call]

    def write_collection(self, scope):
        """Keep the failures of a loop, and raise after the loop if there are any."""
        raises_all, counts = self.chance(0.3), self.chance(0.4)
        is_simple = not raises_all and self.chance(0.25)
        tallies = [t for t in TALLIES.values() if t.count or not counts]
        tally = self.spell([t for t in tallies if t.errors or not raises_all])
        is_comprehension = is_simple and self.spell([True, False])
        if is_comprehension:
            tally = TALLIES["list"]
        failed = self.variable("failed")
        scope = scope._replace(
            failed=failed, tally=tally, raises_all=raises_all, counts=counts
        )
        lines = [f"{failed} = {tally.empty}"]
        if is_simple:
            header, inner = self.open_loop(scope, True)
            call, key = self.charge(inner), inner.items[-1]
            add = scope.fill(tally.add).replace("item", key)
            lines += [
                f"{header}:",
                *indent(spellings.catch(self.spell(CATCHES), call, [add])),
            ]
            if is_comprehension:
                lines = [
                    f"{failed} = [{key} {header} if {spellings.catch_in_helper(call)}]"
                ]
        else:
            lines += self.write_each(scope, choices=(True, True, True, False, None))
        lines += self.look_up(scope) + self.block(scope, self.pick(0, 0, 1))
        ending = [f"if {self.spell(tally.conditions)}:", *indent([self.fail(scope)])]
        return [*lines, *map(scope.fill, ending)]

    def fail(self, scope):
        errors = scope.tally.errors
        group = self.spell(RAISES_FROM).format(f"ExceptionGroup('', {errors})")
        if scope.raises_all:
            return group
        last = self.spell(RAISES_FROM).format(f"{errors}[-1]")
        # A step that raises Snooze would snooze for its own item.
        raises = [r for r in RAISES if not (scope.is_in_step and "Snooze" in r)]
        return self.spell([*raises, group, last] if errors else raises)

    def open_loop(self, scope, choice):
        """Return the `for` clause of a loop, and the scope of its body."""
        item, group = self.variable("item"), next(self.numbers)
        rows = f"shop.rows({group})"
        items = self.pick(rows, "['b', 'a']", "range(3)" if scope.items else "range(4)")
        options = self.pick(
            [], [], ["batch_size=1"], ["batch_size=2"], ["chunk_size=2"]
        )
        if choice is not None:
            options.append(f"retry_failed={choice}")
        call = self.call("each", self.name("loop", scope), items, *options)
        inner = scope._replace(
            items=(*scope.items, f"keys({item})"), choices=(*scope.choices, choice)
        )
        return f"{self.prefix}for {item} in {call.removeprefix('await ')}", inner

    def write_each(self, scope, choices=(True, False)):
        choice = self.pick(*choices)
        header, inner = self.open_loop(scope, choice)
        if inner.retry_failed is None:
            # This loop needs no argument, because only the inner one catches errors.
            return [f"{header}:", *indent(self.write_each(inner))]
        body = self.block(inner, self.pick(0, 1)) + self.write_caught_error(inner)
        if inner.retry_failed:
            body += self.look_up(inner) + self.block(inner, self.pick(0, 1))
        elif self.chance(0.5):
            body += self.write_step(inner)
        if self.chance(0.35):
            body = self.add_break(inner, body)
        return [f"{header}:", *indent(body)]

    def add_break(self, scope, body):
        if scope.counts and scope.retry_failed:
            condition = f"{scope.fill(scope.tally.count)} >= {self.pick(1, 2)}"
            # Leaving an inner loop would finish the outer item, which a retry then skips.
            leave = scope.fill(self.fail(scope)) if len(scope.items) > 1 else "break"
            return [*body, f"if {condition}:", *indent([leave])]
        condition = f"coin({self.step('choose', scope, 'work')})"
        if scope.retry_failed and self.chance(0.5):
            condition = f"not {spellings.catch_in_helper(self.charge(scope))}"
        return [f"if {condition}:", *indent(["break"]), *body]
