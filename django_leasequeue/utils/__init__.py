"""Helpers for text, times, JSON and logging. They know nothing of jobs, and send no queries."""
