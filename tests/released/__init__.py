"""What earlier releases have been promised: see "Earlier releases" in docs/internals/testing.md.

Their packages and examples come from git. Only a snapshot of the latest one's public API
is stored here. Never edit it:

    python -m tests.released > tests/released/VERSION.json    # snapshot the current code
"""
