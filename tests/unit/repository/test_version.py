"""A version number stands for one schema, and a release's number for one package."""

import hashlib
import json
import re
import tomllib

from tests.support.processes import ROOT

PACKAGE = ROOT / "django_leasequeue"
VERSION = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
IS_RELEASE = ".dev" not in VERSION


def list_last_migrations():
    return [
        max(path.stem for path in directory.glob("[0-9]*.py"))
        for directory in sorted(PACKAGE.rglob("migrations"))
    ]


def get_digest():
    digest = hashlib.sha256()
    for path in sorted(PACKAGE.rglob("[!.]*")):
        if path.is_file() and "__pycache__" not in path.parts:
            digest.update(path.relative_to(PACKAGE).as_posix().encode())
            digest.update(path.read_bytes())
    return digest.hexdigest()[:16]


def test_changed_package_has_a_new_version():
    versions = tomllib.loads((ROOT / "tests/released/versions.toml").read_text())
    current = {"migrations": list_last_migrations()}
    if IS_RELEASE:
        current["digest"] = get_digest()
    entry = "\n".join(f"{key} = {json.dumps(value)}" for key, value in current.items())
    assert VERSION in versions, (
        f'Add this to tests/released/versions.toml:\n["{VERSION}"]\n{entry}'
    )
    assert current == versions[VERSION], (
        f"The package has changed since {VERSION}. Raise the version in pyproject.toml "
        "(see Releases in CONTRIBUTING.md)."
    )


def test_changelog_begins_with_this_version():
    heading = re.search(r"^## (.*)", (ROOT / "CHANGELOG.md").read_text(), re.M)[1]
    dated = rf"\[{re.escape(VERSION)}\] - \d{{4}}-\d\d-\d\d"
    assert re.fullmatch(dated if IS_RELEASE else r"\[Unreleased\]", heading)


def test_api_of_a_release_is_recorded():
    assert not IS_RELEASE or (ROOT / f"tests/released/{VERSION}.json").exists()
