"""The modules behind `python3 -m tests`. They must be importable without Django."""
