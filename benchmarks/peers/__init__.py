"""Comparison of this queue with others that a Django project could use, on one database server.

Adapted from an independent benchmark: each system runs the same job with its own
worker.
"""
