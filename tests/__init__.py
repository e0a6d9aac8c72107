import sys

# Check this here, so that pytest stops as well as `python -m tests`.
if sys.platform == "win32":
    sys.exit(
        "These tests need Linux, because they fork and signal processes. On Windows, run "
        "them in WSL. The example shop's tests run without it: "
        "python -m example_project test shop"
    )
