"""Write the source of a random task whose side effects are all in steps.

No function changes a variable outside of itself, since later runs may skip the function.
The errors of steps are permanent, and the task catches them. See retries/ for the others.
"""

from itertools import count
from random import Random
from typing import NamedTuple

from tests.programs import errors

MAX_DEPTH = 3
MAX_NESTED_LOOPS = 2
SEQUENCES = [
    "range(2)",
    "range(3)",
    "range(7, 2, -2)",
    "['b', 'a', 'c']",
    "(5, 4)",
    "[date(2030, 1, 2), date(2030, 1, 1)]",
    "[]",
]


class Scope(NamedTuple):
    """The things that the statements of a block can use."""

    depth: int = 0
    # Expressions for the items of the enclosing loops, which make names unique.
    items: tuple = ()
    # Expressions for earlier results.
    values: tuple = ()
    # The errors that an enclosing block catches.
    caught: tuple = ()
    # The statements that can leave the block's own loop or item.
    jumps: tuple = ()
    is_in_branch: bool = False

    def add(self, **tuples):
        added = {name: getattr(self, name) + more for name, more in tuples.items()}
        return self._replace(**added)


def indent(lines):
    return [f"    {line}" for line in lines]


def generate(seed):
    """Return the source of a function `program(context, shop)`."""
    return Generator(seed).write()


class Generator:
    """Each write_*() method returns lines. The variable that they set is in `self.result`."""

    def __init__(self, seed):
        self.random = Random(seed)
        self.numbers = count(1)
        self.is_async = self.chance(0.35)
        self.is_parallel = self.is_async and self.chance(0.5)
        self.shares_names = not self.is_parallel and self.chance(0.15)
        self.remaining = self.random.randint(3, 9)
        self.prefix = "async " if self.is_async else ""
        self.result = None

    def write(self):
        body = self.write_each(Scope()) if self.shares_names else []
        body += self.block(Scope(), length=3, is_final=True)
        return "\n".join([f"{self.prefix}def program(context, shop):", *indent(body)])

    def chance(self, probability):
        return self.random.random() < probability

    def pick(self, *choices):
        return self.random.choice(choices)

    def variable(self, word):
        return f"{word}{next(self.numbers)}"

    def name(self, word, scope, *, may_share=False):
        items = list(scope.items)
        if may_share and items and self.shares_names and self.chance(0.5):
            items.remove(self.pick(*items))
        text = self.variable(word) + "".join(f":{{{item}}}" for item in items)
        if scope.is_in_branch:
            text += "@branch"
        return f'f"{text}"' if items else f'"{text}"'

    def call(self, method, *arguments, on="context"):
        function = f"await {on}.a{method}" if self.is_async else f"{on}.{method}"
        return f"{function}({', '.join(arguments)})"

    def step(self, word, scope, function, *arguments, method="step"):
        name = self.name(word, scope)
        return self.call(method, name, f"shop.{function}", name, *arguments)

    def assign(self, expression):
        self.result = self.variable("result")
        return f"{self.result} = {expression}"

    def value(self, scope):
        return self.pick(*scope.values[-2:], *scope.items[-1:], "0")

    def condition(self, scope):
        known = [*scope.values[-1:], *scope.items[-1:]]
        return f"coin({', '.join([str(next(self.numbers)), *known])})"

    def block(self, scope, length=None, *, is_final=False):
        scope, lines = scope._replace(depth=scope.depth + 1), []
        for _ in range(length or (self.pick(1, 2) if self.remaining > 0 else 1)):
            write = self.choose_statement(scope)
            self.remaining -= 1
            self.result = None
            lines += write(scope)
            if self.result:
                scope = scope.add(values=(self.result,))
            lines += self.look_up(scope)
        if is_final:
            lines += [f"return {self.step('last', scope, 'work', *scope.values)}"]
        self.result = None
        return lines

    def look_up(self, scope):
        return [self.call("look_up", self.name("read", scope), on="shop")]

    def choose_statement(self, scope):
        weights = {
            self.write_step: 4,
            self.write_atomic_step: 3,
            self.write_dispatch: 1,
            self.write_sleep: 3,
            self.write_answered_wait: 1,
            # A late run skips reminders, and a parallel sleep can delay the run.
            self.write_reminders: 1 * (not self.is_parallel),
            self.write_failing_step: 6 * bool(scope.caught),
            self.write_jump: 3 if scope.jumps else 0.5 * (scope.depth > 1),
        }
        if scope.depth <= MAX_DEPTH and self.remaining > 0:
            can_loop = len(scope.items) < MAX_NESTED_LOOPS
            weights |= {
                self.write_each: 7 * can_loop,
                self.write_plain_loop: 3 * can_loop,
                self.write_repeated_step: 2 * can_loop,
                self.write_function: 4,
                self.write_branch: 2,
                self.write_except: 6,
                self.write_finally: 2,
                self.write_repeated_wait: 2,
                self.write_parallel: 8 * self.is_parallel,
            }
        return self.random.choices(list(weights), list(weights.values()))[0]

    def write_step(self, scope):
        function = "shop.awork" if self.is_async and self.chance(0.5) else "shop.work"
        name = self.name("work", scope, may_share=True)
        return [self.assign(self.call("step", name, function, name, self.value(scope)))]

    def write_atomic_step(self, scope):
        call = self.step("book", scope, "book", self.value(scope), method="atomic_step")
        return [self.assign(call)]

    def write_dispatch(self, scope):
        call = self.step("mail", scope, "mail", method=self.pick("step", "atomic_step"))
        return [self.assign(f"({call}).{self.pick('added', 'job.args')}")]

    def write_failing_step(self, scope):
        error = f"error={self.pick(*scope.caught)!r}"
        if scope.items:
            error += f" if {self.condition(scope)} else None"
        if self.chance(0.25):
            return [self.step("book", scope, "book", error, method="atomic_step")]
        return [self.step("charge", scope, "work", error)]

    def write_sleep(self, scope):
        return [self.call("sleep", self.name("nap", scope, may_share=True), "DAY")]

    def ask(self, scope, signal):
        return self.step("ask", scope, "ask", signal, f"at_once={self.chance(0.5)}")

    def write_answered_wait(self, scope):
        signal = self.name("answer", scope, may_share=True)
        wait = self.call("wait_for", signal, "DAY")
        return [self.ask(scope, signal), self.assign(wait)]

    def write_reminders(self, scope):
        """Wait for a signal, which comes after the first reminder, or else never."""
        signal, label = self.name("answer", scope), self.name("remind", scope)
        ask = f"shop.ask({label}, {signal}, at_once={self.chance(0.5)})"
        remind = f"remind=lambda: {self.pick(ask, f'shop.work({label})')}"
        wait = self.call("wait_for", signal, "DAY * 9 // 4", remind, "remind_every=DAY")
        lines = ["try:", *indent([self.assign(wait)]), "except SignalTimeout:"]
        return [*lines, *indent([f"{self.result} = None"])]

    def write_repeated_wait(self, scope):
        """Wait up to three times for a signal, which comes after one of the timeouts or never."""
        signal, answer = self.name("answer", scope), self.variable("result")
        lines = [*self.block(scope, 1), f"{answer} = None"]
        answered_at = self.pick(0, 1, 1, 2)
        for number in range(self.pick(1, 2, 2, 3)):
            if number == answered_at:
                sent = self.variable("sent")
                ask = f"{sent} = {self.ask(scope, signal)}"
                report = self.step("report", scope, "work", sent)
                lines = [ask, *self.look_up(scope), report, *lines]
            wait = f"{answer} = {self.call('wait_for', signal, 'DAY')}"
            lines = ["try:", *indent([wait]), "except SignalTimeout:", *indent(lines)]
        self.result = answer
        return lines

    def write_jump(self, scope):
        value = f"str({self.value(scope)})"
        # An item must not return with a caught error that no step has followed.
        result = self.step("skip", scope, "work", value) if scope.items else value
        jump = self.pick(*scope.jumps, f"return {result}")
        return [f"if {self.condition(scope)}:", *indent([jump])]

    def write_branch(self, scope):
        lines = [f"if {self.condition(scope)}:", *indent(self.block(scope))]
        return [*lines, "else:", *indent(self.block(scope))]

    def define(self, scope):
        function = self.variable("part")
        body = self.block(scope._replace(jumps=()), is_final=self.chance(0.5))
        return function, [f"{self.prefix}def {function}():", *indent(body)]

    def write_function(self, scope):
        """Define a function with steps, and call it directly or as a step."""
        function, lines = self.define(scope)
        call = self.call("step", self.name("outer", scope), function)
        if self.chance(0.25):
            call = f"{'await ' if self.is_async else ''}{function}()"
        return [*lines, self.assign(call)]

    def write_except(self, scope):
        error = self.pick(*errors.EXAMPLES)
        inner = scope.add(caught=(error,))
        body = self.block(inner) if self.chance(0.7) else []
        if not body or self.chance(0.5):
            body += self.write_failing_step(inner)
        lines = ["try:", *indent(body)]
        detail = self.pick("str(error)", errors.EXAMPLES[error][1])
        if not self.is_parallel and self.chance(0.2):
            lines += ["except Outage:", *indent(["raise"])]
            error, detail = "Exception", "type(error).__name__"
        flag = self.variable("reason")
        lines = [f"{flag} = None", *lines, f"except {error} as error:"]
        lines += indent([f"{flag} = repr({detail})"])
        if self.chance(0.7):
            lines += self.pick([], [*self.look_up(scope), f"if {flag}:"])
            fallback = [self.step("fallback", scope, "work", flag)]
            lines += indent(self.pick(fallback, self.block(scope.add(values=(flag,)))))
        self.result = flag
        return lines

    def write_finally(self, scope):
        lines = ["try:", *indent(self.block(scope)), "finally:"]
        return [*lines, *indent([self.step("cleanup", scope, "work")])]

    def write_repeated_step(self, scope):
        """Catch a step's error, perhaps sleep, and call the step again under its name."""
        error, turn = self.pick(*errors.EXAMPLES), self.variable("turn")
        name, inner = self.name("again", scope), scope.add(items=(turn,))
        fails = f"error={error!r} if {turn} < {self.pick(1, 2, 3)} else None"
        body, arguments = [], ["shop.work", self.name("try", inner), fails]
        if self.chance(0.25):
            function, body = self.define(inner.add(caught=(error,)))
            arguments = [function]
        body += ["try:", *indent([self.call("step", name, *arguments), "break"])]
        handler = self.write_sleep(inner) if self.chance(0.7) else self.look_up(inner)
        body += [f"except {error}:", *indent(handler)]
        self.result = turn
        return [f"for {turn} in range(3):", *indent(body)]

    def write_plain_loop(self, scope):
        """Add up the results of steps, over a list that a step has returned."""
        item, total = self.variable("item"), self.variable("total")
        items = self.call("step", self.name("list", scope), "list", "range(3)")
        inner = scope.add(items=(item,), values=(total,))
        body = self.block(inner._replace(jumps=("break", "break", "continue")))
        body += [f"{total} += {self.step('count', inner, 'work', total)}"]
        self.result = total
        return [f"{total} = 0", f"for {item} in {items}:", *indent(body)]

    def write_each(self, scope):
        key = item = self.variable("item")
        batch_size = self.pick(1, 2, None)
        options = [f"batch_size={batch_size}"] if batch_size else []
        is_chunked, group = self.chance(0.2), next(self.numbers)
        if is_chunked:
            options.append("chunk_size=2")
            key = f"keys({item})"
        items, changes = self.pick(*SEQUENCES), []
        if self.chance(0.45):
            items, key = f"shop.rows({group})", f"keys({item})"
            own = f"pk={item}[0].pk" if is_chunked else f"pk={item}.pk"
            choices = [("add_row", str(group)), ("close", str(group), own)]
            # A larger batch would already contain the later rows.
            if batch_size == 1 and not is_chunked:
                choices.append(("close", str(group), f"pk__gt={item}.pk"))
            if self.chance(0.7):
                inner = scope.add(items=(key,))
                change, method = self.pick(*choices), self.pick("step", "atomic_step")
                word = "mark" if own in change and method == "step" else "change"
                changes = [self.step(word, inner, *change, method=method)]
        function, lines = self.define_item(scope.add(items=(key,)), item, changes)
        can_leave = any("raise Found" in line for line in lines)
        # A loop that has raised may be called again under its name.
        name = self.name("loop", scope, may_share=not (can_leave or scope.caught))
        call = self.call("each", name, items, function, *options)
        if not can_leave:
            return [*lines, call]
        found = self.result = self.variable("found")
        lines += [f"{found} = None", "try:", *indent([call]), "except Found as error:"]
        return [*lines, *indent([f"{found} = error.args[0]"])]

    def define_item(self, scope, item, changes):
        """Return the name and the lines of a loop's function."""
        function, prefix = self.variable("handle"), self.prefix
        work = f"shop.work({self.name('item', scope)})"
        if not changes and self.chance(0.2):
            return function, [f"def {function}({item}):", *indent([work])]
        jumps = (f"raise Found(str({scope.items[-1]}))",) * self.pick(0, 2)
        scope = scope._replace(jumps=jumps)
        body = self.block(scope)
        body = self.pick([*changes, *body], [*body, *changes])
        if self.chance(0.25):
            value = self.step("choose", scope, "work")
            body += [f"if {self.condition(scope)}:", *indent([f"raise Found({value})"])]
        if any("except" in line for line in body):
            body += [self.step("finish", scope, "work")]
        elif self.chance(0.5):
            # Nothing can pause after this work, so it needs no step.
            body += [work]
        self.result = None
        return function, [f"{prefix}def {function}({item}):", *indent(body)]

    def write_parallel(self, scope):
        """Run two functions at once. No error cancels one, since that would be a race."""
        form = self.pick("gather", "collect", "group")
        caught = (self.pick(*errors.EXAMPLES),) if form == "collect" else ()
        lines, calls = [], []
        for _ in range(2):
            function, definition = self.define(
                scope._replace(caught=caught, is_in_branch=True)
            )
            as_step = f"context.astep({self.name('outer', scope)}, {function})"
            lines += definition
            calls.append(self.pick(f"{function}()", as_step))
        if form == "group":
            starts = [f"group.create_task({call})" for call in calls]
            return [*lines, "async with TaskGroup() as group:", *indent(starts)]
        gather = f"await gather({', '.join(calls)}"
        if form == "collect":
            gather = f"shop.unpack({gather}, return_exceptions=True)"
        return [*lines, self.assign(f"{gather})")]
