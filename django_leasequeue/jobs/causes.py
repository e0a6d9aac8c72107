"""The names by which earlier releases pickled the result of why(). See why/causes.py."""

from django_leasequeue.jobs.why.causes import Cause, CauseKind

__all__ = ["Cause", "CauseKind", "Kind"]

Kind = CauseKind
