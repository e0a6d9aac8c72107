"""Stress test that injects many kinds of faults into a running queue; see __main__.py."""
