"""Read the environments of tox.ini, which the test command needs before tox is installed."""

import configparser
import re
from dataclasses import dataclass

from example_project import bootstrap

WORK_DIR = bootstrap.ROOT / ".tox"


@dataclass(frozen=True)
class Environment:
    """A tox environment, such as "py315-django61-all-postgres-18"."""

    name: str

    def has(self, *factors):
        """Return whether the name contains all of these factors."""
        return set(factors) <= set(self.name.split("-"))

    def _get_version(self, prefix):
        match = re.search(rf"\b{prefix}(\d)(\d+)", self.name)
        return match and ".".join(match.groups())

    @property
    def python(self):
        """The version of Python, such as "3.15", or None if the name leaves it open."""
        return self._get_version("py")

    @property
    def django(self):
        return self._get_version("django")

    @property
    def sqlite(self):
        """The version of SQLite that replaces Python's own, such as "3.40", or None."""
        return self._get_version("sqlite")

    @property
    def database(self):
        """A server's name as in server_programs.py, "sqlite", or None for the linters."""
        if any(map(self.has, ["lint", "pyright", "docs"])):
            return None
        match = re.search(r"(postgres|mysql|mariadb)(-[\d.]+)?", self.name)
        return match[0] if match else "sqlite"

    @property
    def runs_pytest(self):
        return bool(self.database) and not (self.has("chaos") or self.has("cluster"))

    def with_python(self, series):
        """Return this environment with a version of Python and its Django, unless it has some."""
        if self.python or series not in DJANGO_BY_PYTHON:
            return self
        versions = f"py{series}-django{DJANGO_BY_PYTHON[series]}".replace(".", "")
        return Environment(f"{versions}-{self.name}")


def _read_tiers():
    parser = configparser.ConfigParser(interpolation=None)
    parser.read(bootstrap.ROOT / "tox.ini")
    labels = parser["tox"]["labels"].replace(",", "").replace("\\\n", "")
    tiers = dict(line.split(" = ") for line in labels.strip().splitlines())
    tiers["release"] = parser["tox"]["env_list"]
    return {
        tier: list(map(Environment, names.split())) for tier, names in tiers.items()
    }


TIERS = _read_tiers()
# The oldest versions come first.
DJANGO_BY_PYTHON = dict(sorted((env.python, env.django) for env in TIERS["release"]))
DATABASES = sorted({env.database for env in TIERS["release"] if env.database})
