"""Ignore SIGTERM in each process that imports this module of tasks in its main thread."""

import signal
import threading

if threading.current_thread() is threading.main_thread():
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
