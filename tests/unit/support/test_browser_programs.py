"""Tests for how the browser tests locate Chromium and its driver."""

import pytest

from tests.browser import programs
from tests.support.databases.server_programs import ServerMissing


@pytest.fixture(autouse=True)
def hide_installed_browsers(monkeypatch, tmp_path):
    for name in ("CHROMIUM", "CHROMEDRIVER"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("PATH", str(tmp_path))


def write_executable(path, text="\x7fELF"):
    path.write_text(text)
    path.chmod(0o755)
    return path


def test_programs_are_found_on_the_path(tmp_path):
    browser = write_executable(
        tmp_path / "chromium", "#!/bin/sh\nexec /usr/lib/chromium\n"
    )
    driver = write_executable(tmp_path / "chromedriver")
    assert programs.find() == (browser, driver)


def test_missing_program_error_names_the_package(tmp_path):
    write_executable(tmp_path / "chromium")
    with pytest.raises(ServerMissing, match=r"^chromium-driver is not installed"):
        programs.find()


def test_environment_variables_override_the_path(tmp_path, monkeypatch):
    monkeypatch.setenv("CHROMIUM", "/opt/a")
    monkeypatch.setenv("CHROMEDRIVER", "/opt/b")
    write_executable(tmp_path / "chromium")
    assert [str(path) for path in programs.find()] == ["/opt/a", "/opt/b"]


def test_snap_wrapper_counts_as_not_installed(tmp_path):
    write_executable(tmp_path / "chromium", '#!/bin/sh\nexec /snap/bin/chromium "$@"\n')
    write_executable(tmp_path / "chromedriver")
    with pytest.raises(ServerMissing, match=r"^chromium is not installed"):
        programs.find()


@pytest.mark.parametrize(
    ("text", "snaps"),
    [
        ("ID=debian\n", False),
        ("ID=ubuntu\nID_LIKE=debian\n", True),
        ('ID=linuxmint\nID_LIKE="ubuntu debian"\n', True),
        ("", False),
    ],
)
def test_ubuntu_packages_are_detected_as_snaps(tmp_path, text, snaps):
    release = tmp_path / "os-release"
    release.write_text(text)
    assert programs.apt_installs_snaps(release) is snaps
    assert not programs.apt_installs_snaps(tmp_path / "none")
