"""Carry requests for a job's stack from the database to a child process, and replies back.

The lease keeper's thread does the database work, so that no further connection is needed.
"""

from collections import deque
from collections.abc import Callable
from typing import Any
from uuid import UUID

from django_leasequeue import clock, db
from django_leasequeue.models import StackRequest
from django_leasequeue.worker.chores.chore import Chore
from django_leasequeue.worker.supervisor.lease_table import LeaseTable

# Poll only for jobs that were claimed this many seconds ago, so that short jobs cost nothing.
_MIN_CLAIM_AGE_SECONDS = 2.0
# Slightly less than the second between the lease keeper's wakeups, so that none is missed.
_POLL_INTERVAL_SECONDS = 0.9
# Limits the work of one poll, which delays lease renewals.
_MAX_REQUESTS_PER_POLL = 20


class StackRelay(Chore):
    """Polls for the stack requests of a worker's jobs, and stores the replies.

    `forward(child, token, job_id, request_id)` passes a request on, and must not block.
    """

    def __init__(
        self,
        database: str,
        leases: LeaseTable,
        forward: Callable[[Any, UUID, int, int], None],
    ) -> None:
        action = "handle requests for stacks"
        super().__init__(self._relay, _POLL_INTERVAL_SECONDS, database, action)
        self.is_needed = lambda: self._replies or self._get_children_to_poll_for()
        # This needs no wakeup of its own, since the poll for cancel requests has one.
        self.ends_sleep = False
        self._database, self._lease_table, self._forward = database, leases, forward
        self._replies: deque[tuple[int, dict[str, Any]]] = deque()

    def add_reply(self, request_id: int, reply: dict[str, Any]) -> None:
        """Queue a reply for storing. Any thread may call this."""
        self._replies.append((request_id, reply))
        self.run_in(0)

    def _relay(self) -> None:
        """Store replies and poll for requests. Database errors are propagated."""
        requests = StackRequest.objects.using(self._database)
        while self._replies:
            # Don't retry after an error. A reply that the database rejects would block the others.
            request_id, reply = self._replies.popleft()
            requests.filter(pk=request_id).update(reply=reply)
        if children := self._get_children_to_poll_for():
            self._forward_new_requests(children)

    def _get_children_to_poll_for(self) -> dict[UUID, Any]:
        now = clock.now()
        return self._lease_table.get_children_by_token(now - _MIN_CLAIM_AGE_SECONDS)

    def _forward_new_requests(self, children: dict[UUID, Any]) -> None:
        requests = StackRequest.objects.using(self._database)
        # Compare the tokens here, since a worker may have thousands and the table is tiny.
        new = requests.filter(received_at=None).values_list("pk", "token", "job_id")
        rows = [row for row in new if row[1] in children][:_MAX_REQUESTS_PER_POLL]
        if not rows:
            return
        # Write first, or each poll would forward the requests again if the write fails.
        received = db.filter_by_ids(requests, [request_id for request_id, *_ in rows])
        received.update(received_at=db.DatabaseNow())
        for request_id, token, job_id in rows:
            self._forward(children[token], token, job_id, request_id)
