"""Measures wake-ups and connections with many worker processes. See __main__.py."""
