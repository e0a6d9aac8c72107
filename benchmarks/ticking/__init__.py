"""Stress test in which several schedulers fire one schedule while some are killed."""
