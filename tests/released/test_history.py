"""Tests that releases are read from git, and that CI can't pass without them."""

import os
import shutil
import subprocess

import pytest

from tests.released import history

pytestmark = pytest.mark.skipif(not shutil.which("git"), reason="Requires git")


def git(directory, *arguments):
    identity = ["-c", "user.name=test", "-c", "user.email=test@example.com"]
    command = ["git", *identity, *arguments]
    return subprocess.check_output(command, cwd=directory, text=True).strip()


@pytest.fixture
def old_commit(tmp_path, monkeypatch):
    """Make history.py read a shallow clone, and return a commit that the clone lacks."""
    # In a git hook, these variables would point the commands at the real repository.
    for name in [name for name in os.environ if name.startswith("GIT_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", os.devnull)
    origin = tmp_path / "origin"
    git(tmp_path, "init", origin)
    for version in ("old", "new"):
        (origin / "version").write_text(version)
        git(origin, "add", "version")
        git(origin, "commit", "-m", version)
    git(tmp_path, "clone", "--depth=1", origin.as_uri(), "clone")
    monkeypatch.setattr(history, "ROOT", tmp_path / "clone")
    return git(origin, "rev-parse", "HEAD^")


@pytest.mark.parametrize("missing", ["commit", "repository", "git"])
@pytest.mark.parametrize(("ci", "outcome"), [("", pytest.skip), ("true", pytest.fail)])
def test_missing_history_fails_only_in_ci(
    missing, ci, outcome, old_commit, monkeypatch, tmp_path
):
    monkeypatch.setenv("CI", ci)
    if missing == "repository":
        shutil.rmtree(history.ROOT / ".git")
    elif missing == "git":
        monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(BaseException, match="git fetch --unshallow") as caught:
        history.export(old_commit, ["version"], tmp_path)
    assert caught.type is outcome.Exception


def test_advised_command_makes_the_release_available(old_commit, monkeypatch, tmp_path):
    monkeypatch.setenv("CI", "true")
    git(history.ROOT, "fetch", "--unshallow")
    history.export(old_commit, ["version"], tmp_path)
    assert (tmp_path / "version").read_text() == "old"
