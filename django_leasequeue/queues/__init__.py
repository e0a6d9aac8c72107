"""Queues: which workers serve them, and whether they are paused.

A queue is only a name in its jobs' rows. Begin with queue_selection.py.
"""
