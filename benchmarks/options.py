"""Command-line parsing shared by the benchmarks."""

import argparse


def create_parser(name: str, description: str | None) -> argparse.ArgumentParser:
    """Return an argument parser for `python -m benchmarks.NAME`."""
    return argparse.ArgumentParser(
        prog=f"python -m benchmarks.{name}",
        description=description,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
