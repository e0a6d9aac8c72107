"""The documented import path of ResumeResult. See workflows/resume.py."""

from django_leasequeue.workflows.resume import ResumeResult

__all__ = ["ResumeResult"]
