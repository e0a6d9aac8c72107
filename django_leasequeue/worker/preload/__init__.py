"""Fork child processes from a copy of the loaded project, for `runjobs --preload`.

A running supervisor has threads and connections, so it can't fork safely. Before it
starts them, it forks one idle copy of itself: the fork server (server.py). The supervisor
asks that process for each child (client.py):

1. The supervisor sends the child's file descriptors, and a new channel.
2. The server forks, and sends the child's pid through the channel.
3. The supervisor sends the child its options. A child that gets none exits, so the
   supervisor can reuse the descriptors if the server dies before step 2 is complete.
4. When the child has exited, the server sends its exit code.

multiprocessing's fork server would hold a second copy of the project, skip the children's
exit handlers, and report living children as dead when it dies itself.
"""

from collections.abc import Callable
from typing import NoReturn


class BecomeForkServer(BaseException):
    """Raised in a new fork server to unwind the command's stack. The handler must call `run`.

    Otherwise each child would end by undoing the command's setup, such as its signal handlers.
    """

    def __init__(self, run: Callable[[], NoReturn]) -> None:
        self.run = run
