"""Benchmarks and stress tests: see README.md. The package never imports them."""
