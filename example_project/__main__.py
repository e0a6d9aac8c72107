"""Install and run the demo: `python3 -m example_project`.

Creates a virtual environment with only the core package and runs `manage.py demo` in
it. Any arguments are passed to `manage.py` instead, as in `python3 -m example_project
runserver`.
"""

import sys

from example_project import launcher


def main(arguments):
    if arguments in (["-h"], ["--help"]):
        print(__doc__)
        return
    launcher.ensure_supported_python("example_project")
    # An older Python may be unable to import this module.
    from example_project import bootstrap

    try:
        python = bootstrap.virtual_environment(
            "demo", "--editable", str(bootstrap.ROOT)
        )
    except bootstrap.CannotInstall as error:
        sys.exit(str(error))
    manage = bootstrap.ROOT / "example_project" / "manage.py"
    launcher.replace_process([str(python), str(manage), *(arguments or ["demo"])])


if __name__ == "__main__":
    main(sys.argv[1:])
