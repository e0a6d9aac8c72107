"""A task module that makes the process ignore SIGTERM if it is imported in the main thread."""

import signal
import threading

if threading.current_thread() is threading.main_thread():
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
