"""Warn about placeholders in keys and dedup ids that are used literally.

The message leaves the key out, since it may be sensitive.
"""

import re

from django_leasequeue.tasks.options import TaskOptions
from django_leasequeue.utils import user_code
from django_leasequeue.utils.caller_warnings import warn_at_caller

# Matches the start of "{order}", "{order.pk}", "{order[0]}", "{order!s}" and "{order:d}".
_PLACEHOLDER_RE = re.compile(r"\{(\w+)[}.\[!:]")


def warn_about_placeholders(task: TaskOptions, key: str, arguments_text: str) -> None:
    """Warn if a key that is used literally has a parameter's name in braces."""
    for match in _PLACEHOLDER_RE.finditer(key):
        # In f"search:{text}", the braces may be part of a user's text.
        if match[0].lower() in arguments_text.lower():
            continue
        function = (task.sender.function if task.sender else None) or task.func
        if match[1] in user_code.get_signature(function).parameters:
            warn_at_caller(
                f"A key or dedup id of {task.name!r} contains {{{match[1]}}}, which is not "
                "filled in, so jobs with different arguments count as the same. Use an "
                "f-string. Placeholders work only in @task's concurrency, rate and share."
            )
