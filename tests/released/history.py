"""Read the files of a release from git."""

import io
import os
import subprocess
import zipfile

import pytest

from tests.support.processes import ROOT


def export(commit, paths, directory):
    """Write these paths of the commit to `directory`.

    Without the commit, skip the calling test. In CI, where nobody would notice, fail it.
    """
    command = ["git", "archive", "--format=zip", "-0", commit, *paths]
    try:
        process = subprocess.run(command, cwd=ROOT, capture_output=True, check=True)
    except (FileNotFoundError, subprocess.CalledProcessError) as error:
        stop = pytest.fail if os.environ.get("CI") else pytest.skip
        reason = os.fsdecode(getattr(error, "stderr", b"")).strip() or error
        stop(
            f"Requires git and the commit {commit}. In a shallow clone, run "
            f"`git fetch --unshallow`. ({reason})"
        )
    with zipfile.ZipFile(io.BytesIO(process.stdout)) as archive:
        archive.extractall(directory)
