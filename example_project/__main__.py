"""Install and run the demo: `python3 -m example_project`.

Creates a virtual environment with only the core package and runs `manage.py demo` in
it. Any arguments are passed to `manage.py` instead, as in `python3 -m example_project
runserver`.
"""

import os
import signal
import subprocess
import sys

from example_project import bootstrap


def main(arguments):
    if arguments in (["-h"], ["--help"]):
        print(__doc__)
        return
    bootstrap.check_python()
    try:
        python = bootstrap.virtual_environment(
            "demo", "--editable", str(bootstrap.ROOT)
        )
    except bootstrap.CannotInstall as error:
        sys.exit(str(error))
    manage = bootstrap.ROOT / "example_project" / "manage.py"
    sys.stdout.flush()
    command = [str(python), str(manage), *(arguments or ["demo"])]
    if sys.platform == "win32":
        # There, execv() returns to the prompt at once, and splits arguments at spaces.
        # The command receives Ctrl-C too, so wait for its exit.
        signal.signal(signal.SIGINT, lambda number, frame: None)
        sys.exit(subprocess.call(command))
    os.execv(python, command)


if __name__ == "__main__":
    main(sys.argv[1:])
