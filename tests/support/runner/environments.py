"""Read the environments of tox.ini, which the test command needs before tox is installed."""

import configparser
import re
from dataclasses import dataclass

from example_project import bootstrap

WORK_DIR = bootstrap.ROOT / ".tox"


@dataclass(frozen=True)
class Environment:
    """A tox environment, such as "all-postgres-18"."""

    name: str

    def has(self, *factors):
        """Return whether the name contains all of these factors."""
        return set(factors) <= set(self.name.split("-"))

    @property
    def sqlite(self):
        """The version of SQLite that replaces Python's own, such as "3.40", or None."""
        match = re.search(r"\bsqlite(\d)(\d+)", self.name)
        return match and ".".join(match.groups())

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
DATABASES = sorted({env.database for env in TIERS["release"] if env.database})
