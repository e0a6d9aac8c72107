"""Read the frames of asgiref, to follow a call from a thread to a coroutine and back."""

from types import FrameType
from typing import Any


def get_async_to_sync_coroutine(frame: FrameType) -> Any:
    """Return the coroutine that a frame of async_to_sync() waits for, or None for other frames."""
    return _read_variable(frame, "AsyncToSync.__call__", "awaitable")


def get_async_to_sync_task(coroutine: Any) -> Any:
    """Return the asyncio task that runs a coroutine of async_to_sync(), or None if none does."""
    if (frame := coroutine.cr_frame) is None:
        return None
    return _read_variable(frame, "AsyncToSync.main_wrap", "current_task")


def get_awaited_sync_call_id(frame: FrameType) -> int | None:
    """Return the id of the call that a frame of sync_to_async() awaits, or None."""
    return _read_call_id(frame, "SyncToAsync.__call__")


def get_running_sync_call_id(frame: FrameType) -> int | None:
    """Return the id of the sync_to_async() call that a thread's frame runs, or None."""
    return _read_call_id(frame, "SyncToAsync.thread_handler")


def _read_call_id(frame: FrameType, function: str) -> int | None:
    # asgiref creates this list for each call, and passes it to the thread.
    shared_list = _read_variable(frame, function, "task_context")
    return None if shared_list is None else id(shared_list)


def _read_variable(frame: FrameType, function: str, name: str) -> Any:
    if (
        frame.f_code.co_qualname == function
        and frame.f_globals.get("__name__") == "asgiref.sync"
    ):
        return frame.f_locals.get(name)
    return None
