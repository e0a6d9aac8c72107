"""What each release has promised. releases.py lists the releases and their commits.

Their packages and examples come from git. Only a snapshot of each one's public API is
stored here:

    python -m tests.released > tests/released/VERSION.json    # snapshot the current code

tests/unit/repository/test_released.py checks every later version against these files.
Never change or remove an entry of a published release.
"""
