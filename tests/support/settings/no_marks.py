"""Test settings that simulate a sandbox which refuses changes to the limit on file locks."""

import resource

from tests.settings import *  # noqa: F403


def prlimit(pid, kind, *limits, real=resource.prlimit):
    if limits:
        raise PermissionError
    return real(pid, kind)


resource.prlimit = prlimit
