"""Run the tests: `python3 -m tests --help`."""

import sys

from example_project import launcher

if __name__ == "__main__":
    launcher.ensure_supported_python("tests")
    # An older Python can't import the runner.
    from tests.support.runner import cli

    sys.exit(cli.main(sys.argv[1:]))
