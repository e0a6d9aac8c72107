"""The periodic work of a worker."""
