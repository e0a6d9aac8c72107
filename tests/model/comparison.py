"""Make the same calls to the reference model and to the real queue, and compare the two."""

from django.db import connection

from tests.model.driver import Driver, get_model_rows
from tests.model.reference import Model, call

# The clock advances by this many seconds after each call. The docs allow a worker to be
# at most 30 seconds late.
SECONDS_PER_STEP = 60
# The causes that why() reports for a job that is only waiting for its turn.
_WAITING_FOR_TURN_CAUSES = {"next", "behind", "in_line", "takes_turns"}
_VALIDATION_ERRORS = [
    ("raises", name) for name in ("ValueError", "JobGone", "DedupConflict")
]


class Comparison:
    """A reference model and an initially empty real queue, which must agree after each step."""

    def __init__(self):
        self.model, self.driver = Model(connection.vendor), Driver()
        self.calls = []
        self._last_checked_states = {}

    def step(self, call_, compare=True):
        """Make the call, check followers, compare the states and advance the clock.

        Return the result of the call.
        """
        self.calls.append(call_)
        try:
            result = self.apply(call_)
            if compare and call_.operation == "settle":
                self._compare_waiting_followers()
            self.apply(call("check_followers"))
            if compare:
                self.compare()
            self.apply(call("sleep", seconds=SECONDS_PER_STEP))
        except Exception as error:
            error.calls = self.calls
            error.add_note("\n".join(["The calls:", *(f"{c}," for c in self.calls)]))
            raise
        return result

    def apply(self, call_):
        """Make the call on the model and on the real queue, and check that the results agree.

        Return the model's result.
        """
        real = self.driver.apply(call_)
        if call_.operation in ("claim", "claim_job"):
            call_ = call(call_.operation, **call_.arguments, started=real)
        expected = self.model.apply(call_)
        if not agrees(call_, real, expected, self.model):
            raise AssertionError(f"{call_} answers {real}, and the model {expected}.")
        return expected

    def _compare_waiting_followers(self):
        """Check that a settle has unblocked the right followers by itself."""
        real = {name for name, row in self.driver.rows().items() if row["awaits_jobs"]}
        expected = {name for name, job in self.model.jobs.items() if job.awaits_jobs}
        if real != expected:
            raise AssertionError(f"Jobs {real} wait, and in the model {expected}.")

    def compare(self):
        """Compare all rows, and compare why() for each job whose row or causes have changed."""
        real, expected = self.driver.rows(), get_model_rows(self.model)
        # After a deploy, a row shows its old limits until a worker has met the job.
        has_deployed = self.model.has_deployed
        for row in (*real.values(), *expected.values()) if has_deployed else ():
            del row["limits"], row["concurrency_key"]
        if mismatches := describe_differences(real, expected):
            raise AssertionError("\n".join(mismatches))
        for name, row in () if has_deployed else expected.items():
            state = row, self.model.why(name)
            if self._last_checked_states.get(name) != state:
                self._last_checked_states[name] = state
                self.apply(call("why", job=name))


def agrees(call_, real, expected, model, in_transaction=False):
    """Return whether the docs allow the `real` result where the model returns `expected`."""
    if real == expected:
        return True
    if call_.operation == "atomic":
        results = zip(call_.arguments["calls"], real, expected, strict=True)
        return all(agrees(*triple, model, in_transaction=True) for triple in results)
    if call_.operation in ("dispatch_many", "chain"):
        # If a call has several invalid specs, the error for any of them may be raised.
        return real in _VALIDATION_ERRORS and expected in _VALIDATION_ERRORS
    if call_.operation == "why" and real:
        optional_causes = set()
        if in_transaction:
            # Requests to a running job are only written to its row after the commit.
            optional_causes |= {"cancel_requested", "terminate", "superseded"}
        may_block = any(j.limits or j.expires_at for j in model.jobs.values())
        if in_transaction or may_block or model.changed_keys:
            # Until a claim notices that a limit is full or that a job has expired, the
            # real queue reports the job as waiting for its turn.
            real, expected = (
                real - _WAITING_FOR_TURN_CAUSES,
                expected - _WAITING_FOR_TURN_CAUSES,
            )
            optional_causes.add("blocked")
        if any(job.turn for job in model.jobs.values()):
            # The model doesn't know whether a turn is ahead of a job without a share.
            real, expected = real - {"next", "behind"}, expected - {"next", "behind"}
        return expected - optional_causes <= real <= expected
    return False


def describe_differences(real, expected):
    """Return a message for each difference between Driver.rows() and get_model_rows()."""
    if real.keys() != expected.keys():
        return [f"The jobs are {list(real)}, and in the model {list(expected)}."]
    return [
        f"Job {name} has {column}={real[name].get(column)!r}, and in the model {value!r}."
        for name, row in expected.items()
        for column, value in row.items()
        if real[name].get(column) != value
    ]
