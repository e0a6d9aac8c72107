"""Carry requests for a job's stack from the database to a child process, and replies back.

The lease keeper's thread does the database work, so that no further connection is needed.
"""

from collections import deque
from collections.abc import Callable
from math import inf
from typing import Any
from uuid import UUID

from django_leasequeue import clock, db
from django_leasequeue.models import StackRequest
from django_leasequeue.monitoring.stack_requests import (
    RETENTION_SECONDS,
    delete_expired_requests,
)
from django_leasequeue.worker.supervisor.lease_table import LeaseTable

# Poll only for jobs that were claimed this many seconds ago, so that short jobs cost nothing.
_MIN_CLAIM_AGE_SECONDS = 2.0
# Slightly less than the second between the lease keeper's wakeups, so that none is missed.
_POLL_INTERVAL_SECONDS = 0.9
# Limits the work of one poll, which delays lease renewals.
_MAX_REQUESTS_PER_POLL = 20


class StackRelay:
    """Polls for the stack requests of a worker's jobs, and stores the replies.

    `forward(child, token, job_id, request_id)` passes a request on, and must not block.
    """

    def __init__(
        self,
        database: str,
        leases: LeaseTable,
        forward: Callable[[Any, UUID, int, int], None],
    ) -> None:
        self._database, self._lease_table, self._forward = database, leases, forward
        self._replies: deque[tuple[int, dict[str, Any]]] = deque()
        self._next_poll_at = 0.0
        # When each batch of requests that this worker has received expires, oldest first.
        self._expiry_times: deque[float] = deque()

    def add_reply(self, request_id: int, reply: dict[str, Any]) -> None:
        """Queue a reply for storing. Any thread may call this."""
        self._replies.append((request_id, reply))

    @property
    def has_due_work(self) -> bool:
        """Whether do_due_work() would use the database."""
        return (
            bool(self._replies or self._get_children_to_poll_for())
            or self._has_expired_requests
        )

    def do_due_work(self) -> None:
        """Store replies, poll for requests and delete old ones. Database errors are propagated."""
        requests = StackRequest.objects.using(self._database)
        while self._replies:
            # Don't retry after an error. A reply that the database rejects would block the others.
            request_id, reply = self._replies.popleft()
            requests.filter(pk=request_id).update(reply=reply)
        if children := self._get_children_to_poll_for():
            self._next_poll_at = clock.now() + _POLL_INTERVAL_SECONDS
            self._forward_new_requests(children)
        if self._has_expired_requests:
            self._expiry_times.popleft()
            delete_expired_requests(self._database)

    @property
    def _has_expired_requests(self) -> bool:
        return next(iter(self._expiry_times), inf) <= clock.now()

    def _get_children_to_poll_for(self) -> dict[UUID, Any]:
        now = clock.now()
        if now < self._next_poll_at:
            return {}
        return self._lease_table.get_children_by_token(now - _MIN_CLAIM_AGE_SECONDS)

    def _forward_new_requests(self, children: dict[UUID, Any]) -> None:
        requests = StackRequest.objects.using(self._database)
        new = requests.filter(token__in=children, received_at=None)
        rows = list(new.values_list("pk", "token", "job_id")[:_MAX_REQUESTS_PER_POLL])
        if not rows:
            return
        self._expiry_times.append(clock.now() + RETENTION_SECONDS)
        for request_id, token, job_id in rows:
            self._forward(children[token], token, job_id, request_id)
        received = db.filter_by_ids(requests, [request_id for request_id, *_ in rows])
        received.update(received_at=db.DatabaseNow())
