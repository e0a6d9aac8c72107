"""Make the same calls to the reference model and to the real queue, and compare the two."""

from django.db import connection

from tests.model.driver import Driver, rows_of
from tests.model.reference import Model, call

# Seconds that pass after each call. The longest that the docs let a worker be late is 30.
TICK = 60
# The causes of a job that waits only for its turn.
_TURN = {"next", "behind", "in_line"}
_REFUSALS = [("raises", name) for name in ("ValueError", "JobGone", "DedupConflict")]


class Comparison:
    """A model and an empty real queue, which must agree after each step."""

    def __init__(self):
        self.model, self.driver = Model(connection.vendor), Driver()
        self.calls = []
        self._explained = {}

    def step(self, call_, compare=True):
        """Make the call, check followers, compare, let a TICK pass, and return the answer."""
        self.calls.append(call_)
        try:
            answer = self.apply(call_)
            self.apply(call("check_followers"))
            if compare:
                self.compare()
            self.apply(call("sleep", seconds=TICK))
        except Exception as error:
            error.calls = self.calls
            error.add_note("\n".join(["The calls:", *(f"{c}," for c in self.calls)]))
            raise
        return answer

    def apply(self, call_):
        """Make the call to both, compare the answers, and return the model's."""
        real = self.driver.apply(call_)
        if call_.verb == "claim":
            call_ = call("claim", **call_.arguments, started=real)
        expected = self.model.apply(call_)
        if not agrees(call_, real, expected, self.model):
            raise AssertionError(f"{call_} answers {real}, and the model {expected}.")
        return expected

    def compare(self):
        """Compare the rows, and why() of each job whose row or causes have changed."""
        expected = rows_of(self.model)
        if found := differences(self.driver.rows(), expected):
            raise AssertionError("\n".join(found))
        for name, row in expected.items():
            state = row, self.model.why(name)
            if self._explained.get(name) != state:
                self._explained[name] = state
                self.apply(call("why", job=name))


def agrees(call_, real, expected, model, in_transaction=False):
    """Whether the docs allow the real answer where the model gives the expected one."""
    if real == expected:
        return True
    if call_.verb == "atomic":
        answers = zip(call_.arguments["calls"], real, expected, strict=True)
        return all(agrees(*three, model, in_transaction=True) for three in answers)
    if call_.verb in ("dispatch_many", "chain"):
        # Of several mistakes in one call, any may be reported.
        return real in _REFUSALS and expected in _REFUSALS
    if call_.verb == "why" and real:
        open_kinds = set()
        if in_transaction:
            # The row shows requests to a running job only after the commit.
            open_kinds |= {"cancel_requested", "superseded"}
        if in_transaction or any(j.limits or j.expires_at for j in model.jobs.values()):
            # Until a claim has found that a limit is full or that a job has expired, the job
            # counts as waiting for its turn.
            real, expected = real - _TURN, expected - _TURN
            open_kinds.add("blocked")
        return expected - open_kinds <= real <= expected
    return False


def differences(real, expected):
    """Return a line for each difference between Driver.rows() and rows_of() a model."""
    if real.keys() != expected.keys():
        return [f"The jobs are {list(real)}, and in the model {list(expected)}."]
    return [
        f"Job {name} has {column}={real[name].get(column)!r}, and in the model {value!r}."
        for name, row in expected.items()
        for column, value in row.items()
        if real[name].get(column) != value
    ]
