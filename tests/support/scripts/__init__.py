"""Scripts that tests run in a separate process with `python -m`."""
