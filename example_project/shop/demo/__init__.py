"""Helpers for the `manage.py demo` command."""
