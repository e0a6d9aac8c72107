"""The names under which the result of why() is pickled. See why/causes.py."""

from django_leasequeue.jobs.why.causes import Cause, CauseKind

__all__ = ["Cause", "CauseKind", "Kind"]

Kind = CauseKind
