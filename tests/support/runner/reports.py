"""Read the JUnit reports of the pytest runs."""

from collections import Counter
from xml.etree import ElementTree

from example_project import bootstrap

RESULTS_DIR = bootstrap.VENV_DIR / "results"
OUTCOMES_BY_TAG = {"failure": "failed", "error": "errors", "skipped": "skipped"}


def count_outcomes(reports):
    """Return a Counter such as {"passed": 12, "skipped": 1}."""
    return Counter(
        next(
            (OUTCOMES_BY_TAG[e.tag] for e in case if e.tag in OUTCOMES_BY_TAG), "passed"
        )
        for report in reports
        # A test that was interrupted has no name.
        for case in ElementTree.parse(report).iterfind(".//testcase[@name]")
    )


def format_counts(counts):
    """Format counts as pytest does, e.g. "12 passed, 1 skipped"."""
    return ", ".join(
        "1 error" if (number, outcome) == (1, "errors") else f"{number} {outcome}"
        for outcome in ["failed", "passed", "skipped", "errors"]
        if (number := counts.get(outcome))
    )


def list_tests_skipped_everywhere(reports):
    """Return the tests and modules that are skipped in every JUnit report that has them."""
    skipped, executed = set(), set()
    for report in reports:
        for case in ElementTree.parse(report).iterfind(".//testcase[@name]"):
            # A skipped module is a case whose name is the module's, without a classname.
            parents = [part for part in case.get("classname").split(".") if part]
            path = [*parents, case.get("name")]
            function = ".".join(path).partition("[")[0]
            skip = case.find("skipped")
            if skip is None or skip.get("type") == "pytest.xfail":
                executed.update(".".join(path[: end + 1]) for end in range(len(path)))
                executed.add(function)
            elif "empty parameter set" in skip.get("message"):
                # The function may have parameters on another database.
                skipped.add(function)
            else:
                skipped.add(".".join(path))
    return sorted(skipped - executed)
