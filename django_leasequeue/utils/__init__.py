"""Helpers for text, times and logging. They know nothing of jobs, and send no queries."""
