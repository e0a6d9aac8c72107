"""Benchmarks and stress tests that are run manually: `python -m benchmarks.speed --help`.

They use the test suite's temporary database servers. The package never imports them.
"""
