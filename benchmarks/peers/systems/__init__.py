"""One module per queue system. Each is importable without Django or that system installed."""
