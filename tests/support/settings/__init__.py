"""Variants of tests.settings for the processes that tests start."""
