"""Write a random task whose steps fail for a while, and which handles that in any way.

The task needn't be sensible. It may raise a final error, or do something that is refused.
"""

from typing import NamedTuple

from tests.programs.generator import Generator, indent
from tests.programs.retries import spellings
from tests.programs.retries.spellings import (
    BARE_RAISES,
    CATCHES,
    RAISES_FROM,
    RETRIES_FROM,
    UNRELATED_RETRIES,
)


class Scope(NamedTuple):
    """The surroundings of a statement."""

    # Expressions for the items of the enclosing loops, which make names unique.
    items: tuple = ()
    # The function's list of errors to raise later, if it has one.
    failed: str | None = None
    is_in_handler: bool = False
    is_in_branch: bool = False


def generate(seed):
    """Return the source of a function `program(context, shop)`."""
    return RetryGenerator(seed).write()


class RetryGenerator(Generator):
    def __init__(self, seed):
        super().__init__(seed)
        self.remaining = self.random.randint(3, 6)

    def write(self):
        scope = Scope()
        body = [*self.block(scope, 3), f"return {self.step('last', scope, 'work')}"]
        return "\n".join([f"{self.prefix}def program(context, shop):", *indent(body)])

    def block(self, scope, length):
        lines = []
        for _ in range(length):
            can_nest = self.remaining > 0
            can_loop = can_nest and len(scope.items) < 2
            weights = {
                self.write_step: 2,
                self.write_sleep: 1,
                self.write_wait: 0.5,
                self.write_raise: 1.5,
                self.write_catch: 5 if can_nest else 1,
                self.write_finally: 1,
                self.write_function: 2 * can_nest,
                self.write_each: 4 * can_loop,
                self.write_plain_loop: 3 * can_loop,
                self.write_parallel: 6 * (self.is_parallel and not scope.items),
            }
            [write] = self.random.choices(list(weights), list(weights.values()))
            self.remaining -= 1
            lines += write(scope) + self.look_up(scope)
        return lines

    def charge(self, scope):
        """Return a step that fails, for most items, until one or two retries have cured it."""
        method, function = self.pick(("step", "charge"), ("atomic_step", "debit"))
        return self.step("charge", scope, function, method=method)

    def write_step(self, scope):
        return [self.pick(self.charge(scope), self.step("work", scope, "work"))]

    def write_sleep(self, scope):
        return [self.call("sleep", self.name("nap", scope), "DAY")]

    def write_wait(self, scope):
        wait = self.call("wait_for", self.name("answer", scope), "DAY")
        return ["with suppress(SignalTimeout):", *indent([wait])]

    def write_raise(self, scope):
        """End the first attempt that gets here, for a reason other than a step's error."""
        # Inside `except`, `from None` doesn't say that the error is unrelated.
        endings = BARE_RAISES + ([] if scope.is_in_handler else UNRELATED_RETRIES)
        condition = f"if not shop.count_retries({self.name('first', scope)}):"
        return [condition, *indent([self.pick(*endings)])]

    def raise_for(self, error):
        endings = self.pick(RETRIES_FROM, RETRIES_FROM, RAISES_FROM, BARE_RAISES)
        return self.pick(*endings).format(error)

    def write_failure(self, scope):
        """Return lines of which the last is a call that is likely to fail."""
        if self.remaining <= 0 or self.chance(0.6):
            return [self.charge(scope)]
        self.remaining -= 1
        can_loop = len(scope.items) < 2 and self.chance(0.5)
        return self.write_each(scope) if can_loop else self.write_function(scope)

    def write_catch(self, scope):
        """Catch the error of a step or loop, and then ignore, keep or raise it."""
        *lines, call = self.write_failure(scope)
        error, inner = self.variable("error"), scope._replace(is_in_handler=True)
        handler = self.look_up(inner)
        if self.chance(0.5):
            handler += [self.step("fallback", inner, "work", f"type({error}).__name__")]
        handler += self.block(inner, self.pick(0, 0, 1))
        if scope.failed and self.chance(0.8):
            handler += [f"{scope.failed}.append({error})"]
        elif self.chance(0.4):
            handler += [self.raise_for(error)]
        return lines + spellings.catch(self.pick(*CATCHES), call, error, handler)

    def write_finally(self, scope):
        lines = ["try:", *indent(self.write_failure(scope))]
        return [*lines, "finally:", *indent([self.step("cleanup", scope, "work")])]

    def define(self, scope, *parameters):
        """Return the name and the lines of a function for the context."""
        function = self.variable("part")
        body = self.block(scope._replace(failed=None), self.pick(1, 2))
        header = f"{self.prefix}def {function}({', '.join(parameters)}):"
        return function, [header, *indent(body)]

    def write_function(self, scope):
        function, lines = self.define(scope)
        return [*lines, self.call("step", self.name("outer", scope), function)]

    def write_each(self, scope):
        item, rows = self.variable("item"), f"shop.rows({next(self.numbers)})"
        inner = scope._replace(items=(*scope.items, f"keys({item})"))
        if self.chance(0.25):
            function = f"lambda {item}: shop.charge({self.name('item', inner)})"
            lines = []
        else:
            function, lines = self.define(inner, item)
        items = self.pick(rows, "['b', 'a']", "range(2)" if scope.items else "range(3)")
        options = self.pick([], [], ["batch_size=1"], ["chunk_size=2"])
        name = self.name("loop", scope)
        return [*lines, self.call("each", name, items, function, *options)]

    def write_plain_loop(self, scope):
        """Add up results and keep errors in a loop, and raise the errors after it."""
        item, total, failed = map(self.variable, ["item", "total", "failed"])
        inner = scope._replace(items=(*scope.items, item), failed=failed)
        items = self.call("step", self.name("list", scope), "list", "range(2)")
        body = self.write_catch(inner) + self.block(inner, self.pick(0, 1))
        if self.chance(0.5):
            body += [f"{total} += {self.step('count', inner, 'work')}"]
        if self.chance(0.2):
            body += [f"if {failed}:", *indent(["break"])]
        lines = [f"{total}, {failed} = 0, []", f"for {item} in {items}:", *indent(body)]
        lines += self.raise_all(scope, failed)
        return [*lines, self.step("total", scope, "work", total)]

    def write_parallel(self, scope):
        # A limit: only a step of the task's own coroutine follows the errors of others.
        self.is_parallel = False
        failed = self.variable("failed")
        calls = [self.charge(scope), *self.write_step(scope)]
        steps = ", ".join(call.replace("await ", "lambda: ") for call in calls)
        lines = [f"{failed} = await catch_in_parallel({steps})"]
        return lines + self.raise_all(scope, failed)

    def raise_all(self, scope, failed):
        error = self.pick(*[f"ExceptionGroup('', {failed})"] * 2, f"{failed}[-1]")
        lines = self.look_up(scope) + self.block(scope, self.pick(0, 0, 1))
        return [*lines, f"if {failed}:", *indent([self.raise_for(error)])]
