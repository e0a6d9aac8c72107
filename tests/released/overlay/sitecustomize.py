"""Make every process of a release's tests log where it imports the package from."""

import gc
import os
import sys
from importlib.machinery import PathFinder


class ImportLogger:
    @staticmethod
    def find_spec(name, path=None, target=None):
        if name == "django_leasequeue":
            with open(os.environ["RELEASED_IMPORT_LOG"], "a") as log:
                log.write(f"{os.path.realpath(PathFinder.find_spec(name).origin)}\n")


sys.meta_path.insert(0, ImportLogger)
# Most of these processes do little besides importing, which creates almost no garbage.
gc.set_threshold(200_000)
