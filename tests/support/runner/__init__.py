"""The parts of `python3 -m tests`. They must be importable without Django."""
