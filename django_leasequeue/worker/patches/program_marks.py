"""Mark a run's processes, so that interruption/programs.py can find them. Linux only.

Parent ids can't identify them: jobs share a process, and an orphan gets a new parent. A
process group for each run would hide them from signals to the worker's group. Programs
such as Chromium overwrite their environment. So the mark is a number in their limit on
file locks, which Linux passes on to descendants but doesn't enforce.

patches/programs.py sets the marks of runs. Programs that it can't reach, such as
those of uvloop, inherit the mark that the supervisor has given their child process.
"""

import os
from contextlib import suppress
from hashlib import blake2b
from importlib.util import find_spec
from typing import TYPE_CHECKING
from uuid import UUID, uuid4

if TYPE_CHECKING or find_spec("resource"):  # Windows has no such module.
    import resource
else:
    resource = None  # prlimit() then raises AttributeError, as it does on macOS.

_RLIMIT_LOCKS = 10  # The resource module has no name for it.
# A bare pid could equal a limit that the system has set, or a mark in another container.
_SUPERVISOR_TOKEN = uuid4()


def get_mark(token: UUID, job_id: int) -> int:
    """Return the number that identifies the processes of a run."""
    return int.from_bytes(blake2b(f"{token}:{job_id}".encode(), digest_size=7).digest())


def get_child_mark(pid: int) -> int:
    """Return the number that identifies a child of this supervisor, and its descendants."""
    return get_mark(_SUPERVISOR_TOKEN, pid)


def read_mark(pid: int) -> int | None:
    """Return the mark of a process, or None if it can't be read."""
    with suppress(AttributeError, IndexError, OSError, ValueError):
        try:
            # Unlike a read from /proc, this doesn't give up the GIL to busy tasks.
            return resource.prlimit(pid, _RLIMIT_LOCKS)[0]
        except PermissionError:
            # In a container, root may signal another user's process but not query it.
            if os.geteuid() == 0:
                with open(f"/proc/{pid}/limits") as file:
                    return int(file.read().partition("Max file locks")[2].split()[0])
    return None


def set_mark(pid: int, mark: int | None) -> bool:
    """Store a mark in the limits of a process, and return whether the system allowed that."""
    if mark is not None:
        with suppress(AttributeError, OSError, ValueError):
            resource.prlimit(pid, _RLIMIT_LOCKS, (mark, resource.RLIM_INFINITY))
            return True
    return False
