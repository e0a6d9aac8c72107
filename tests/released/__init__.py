"""Snapshots of each release's public API, with one JSON file per release.

    python -m tests.released > tests/released/0.1.0.json    # snapshot the current code

test_released.py checks every later version against these files. Never change or remove
an entry of a published release.
"""
