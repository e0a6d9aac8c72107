"""Tests that the manual's deployment examples are valid and allow time for shutdown."""

import configparser
import json
import re
import shutil
import subprocess
import sys
from importlib import resources

import pytest
from django.core.management import load_command_class

from tests.support import documents
from tests.support.processes import ROOT

PAGE = (ROOT / "docs/reference/deployment.md").read_text()
GUIDE = (ROOT / "docs/guide/deployment.md").read_text()
# Time that a worker needs after its shutdown timeout to release unfinished jobs.
RELEASE_SECONDS = 5
MISSING_EXTRA_REASON = "Comes with the `deployment` extra"


def parse_command(argv):
    """Parse a manage.py command line with the command's own parser and return the options."""
    assert argv[:2] == ["python", "manage.py"] or argv[0].endswith("/bin/python")
    name, *rest = argv[2:]
    command = load_command_class("django_leasequeue", name)
    return command.create_parser("manage.py", name).parse_args(rest)


def test_systemd_unit_allows_graceful_shutdown():
    [text] = documents.blocks("ini", GUIDE)
    unit = configparser.ConfigParser(strict=False, interpolation=None)
    unit.optionxform = str
    unit.read_string(text)
    options = parse_command(unit["Service"]["ExecStart"].split())
    grace_seconds = float(unit["Service"]["TimeoutStopSec"])
    assert grace_seconds >= options.shutdown_timeout + RELEASE_SECONDS
    # Otherwise systemd stops the whole worker when the OOM killer ends one of its processes.
    assert unit["Service"]["OOMPolicy"] == "continue"


@pytest.mark.skipif(
    not shutil.which("systemd-analyze"), reason="Requires systemd-analyze"
)
def test_systemd_unit_is_valid(tmp_path):
    [text] = documents.blocks("ini", GUIDE)
    file = tmp_path / "jobs.service"
    file.write_text(text.replace("/srv/shop/.venv/bin/python", sys.executable))
    command = ["systemd-analyze", "verify", file]
    process = subprocess.run(command, capture_output=True, text=True)
    assert "jobs.service" not in process.stderr, process.stderr


def load_manifests():
    yaml = pytest.importorskip("yaml", reason=MISSING_EXTRA_REASON)
    return [yaml.safe_load(block) for block in documents.blocks("yaml", PAGE)[:2]]


def test_compose_file_has_grace_period_and_health_check():
    compose, _ = load_manifests()
    worker = compose["services"]["worker"]
    options = parse_command(worker["command"])
    grace_seconds = float(worker["stop_grace_period"].removesuffix("s"))
    assert grace_seconds >= options.shutdown_timeout + RELEASE_SECONDS
    kind, *probe = worker["healthcheck"]["test"]
    assert kind == "CMD" and parse_command(probe).host is not None
    services = compose["services"]
    for service in services.values():
        assert set(service.get("depends_on", ())) <= services.keys()


def test_compose_file_matches_the_schema():
    pytest.importorskip("check_jsonschema", reason=MISSING_EXTRA_REASON)
    import jsonschema

    compose, _ = load_manifests()
    folder = resources.files("check_jsonschema") / "builtin_schemas/vendor"
    schema = json.loads((folder / "compose-spec.json").read_text())
    jsonschema.validate(compose, schema)
    compose["services"]["worker"]["stop_grace_time"] = "70s"
    with pytest.raises(jsonschema.ValidationError, match="stop_grace_time"):
        jsonschema.validate(compose, schema)


def test_kubernetes_manifest_matches_the_schema():
    validator = pytest.importorskip("kubernetes_validate", reason=MISSING_EXTRA_REASON)
    _, deployment = load_manifests()
    validator.validate(deployment, validator.latest_version(), strict=True)
    [container] = deployment["spec"]["template"]["spec"]["containers"]
    container["livenessCheck"] = container.pop("livenessProbe")
    with pytest.raises(validator.ValidationError, match="livenessCheck"):
        validator.validate(deployment, validator.latest_version(), strict=True)


def test_kubernetes_manifest_has_grace_period_and_probe():
    compose, deployment = load_manifests()
    pod = deployment["spec"]["template"]
    assert deployment["spec"]["selector"]["matchLabels"] == pod["metadata"]["labels"]
    [container] = pod["spec"]["containers"]
    options = parse_command(container["command"])
    grace_seconds = pod["spec"]["terminationGracePeriodSeconds"]
    assert grace_seconds >= options.shutdown_timeout + RELEASE_SECONDS
    probe = container["livenessProbe"]["exec"]["command"]
    assert parse_command(probe).host is not None
    assert ["CMD", *probe] == compose["services"]["worker"]["healthcheck"]["test"]
    assert all(isinstance(variable["value"], str) for variable in container["env"])


def test_procfile_command_is_valid():
    [text] = documents.blocks("text", PAGE)
    lines = dict(re.findall(r"^(\w+): (.+)$", text, re.M))
    assert parse_command(lines["worker"].split())
