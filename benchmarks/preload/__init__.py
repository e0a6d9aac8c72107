"""Compares workers of a large project with and without --preload; see __main__.py."""
