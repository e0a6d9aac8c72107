"""Advance Celery's chains, groups and chords. Begin with ending.py."""
