"""Measures the gain of each optimization that has its own code path."""
