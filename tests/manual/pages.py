"""Run the code blocks of a page of the manual, and compare the output that they show.

- `python` runs in the module that its first line names, such as `# shop/tasks.py`.
  `# settings.py` changes settings. Other code runs in the namespace of the page's shell.
- `pycon` is a doctest in the shell's namespace.
- In `console`, each `$ python manage.py ...` runs in this process. `runjobs` runs the
  jobs that are due, and prints their starts and outcomes but none of the worker's other lines.

In shown output, `...` matches any text. Whitespace is normalized. Commands may also differ
in times, durations and process ids.
"""

import doctest
import io
import logging
import re
import shlex
from contextlib import redirect_stderr, redirect_stdout
from dataclasses import dataclass

from django.core.management import CommandError, call_command, load_command_class

from django_leasequeue.testing import run_jobs
from django_leasequeue.worker.reporting.log import STDERR_FORMATTER
from tests.manual.shop import append_to_module
from tests.support.processes import ROOT

FLAGS = doctest.ELLIPSIS | doctest.NORMALIZE_WHITESPACE
BLOCK_OR_HEADING = re.compile(r"^```(\S*)\n((?s:.*?))^```$|^(#+) (.*)$", re.M)
LOCATION = re.compile(r"^# (shop/\w+|settings)\.py\b.*\n", re.M)
VARYING_TEXT = {
    "<time>": r"(\d{4}-\d\d-\d\d[ T])?\d\d:\d\d(:\d\d([.,]\d+)?)?",
    "<duration>": r"\b\d+(\.\d+)?\s(ms|s|seconds?)\b",
    "<pid>": r"(?<=[A-Z] )\[\d+\]",
}


class Page:
    def __init__(self, name, shop, settings):
        self.name, self.shop, self.settings = name, shop, settings
        self.text = (ROOT / "docs" / name).read_text()
        self.shell = {"__name__": "__main__"}
        #: The exit code of each command that has run.
        self.exit_codes = []

    def blocks(self, *headings):
        """Return the runnable blocks under the headings, including their subsections.

        The heading "" selects the introduction. Without headings, return all blocks.
        """
        blocks, titles = [], []
        for language, code, level, title in BLOCK_OR_HEADING.findall(self.text):
            if len(level) > 1:
                titles = [*titles[: len(level) - 2], title]
            elif language in ("python", "pycon", "console"):
                blocks.append(Block(self, titles or [""], language, code))
        selected = []
        for heading in headings:
            found = [block for block in blocks if heading in block.headings]
            assert found, f"{self.name} has no example under {heading!r}."
            selected += found
        return selected if headings else blocks

    def run(self, *headings):
        for block in self.blocks(*headings):
            block.run()


@dataclass
class Block:
    page: Page
    headings: list[str]
    language: str
    code: str

    def run(self):
        getattr(self, f"_run_{self.language}")()

    def _run_python(self):
        unlabelled, *labelled = LOCATION.split(self.code)
        exec(unlabelled, self.page.shell)
        for location, code in zip(labelled[::2], labelled[1::2], strict=True):
            if location == "settings":
                exec(code, values := {})
                for name in filter(str.isupper, values):
                    setattr(self.page.settings, name, values[name])
            else:
                append_to_module(location.removeprefix("shop/"), code)

    def _run_pycon(self):
        test = doctest.DocTestParser().get_doctest(
            self.code, {}, self.headings[-1], self.page.name, 0
        )
        test.globs, report = self.page.shell, []
        runner = doctest.DocTestRunner(verbose=False, optionflags=FLAGS)
        result = runner.run(test, out=report.append, clear_globs=False)
        assert result.attempted and not result.failed, "".join(report)

    def _run_console(self):
        for entry in re.split(r"^\$ ", self.code.replace("\\\n", ""), flags=re.M)[1:]:
            line, _, shown = entry.partition("\n")
            exit_code, printed = run_command(line)
            self.page.exit_codes.append(exit_code)
            is_right = matches(shown, printed) if shown.strip() else exit_code == 0
            assert is_right, f"{line} printed:\n{printed}\nThe page shows:\n{shown}"


def matches(shown, printed):
    """Return whether a command's output is the one that the manual shows."""
    for placeholder, pattern in VARYING_TEXT.items():
        shown = re.sub(pattern, placeholder, shown)
        printed = re.sub(pattern, placeholder, printed)
    parts = [re.escape(" ".join(part.split())) for part in shown.split("...")]
    return bool(re.fullmatch(".*?".join(parts), " ".join(printed.split())))


def run_command(line):
    """Run `python manage.py ...` in this process, and return (exit code, output)."""
    python, manage, name, *arguments = shlex.split(line, comments=True)
    assert (python, manage) == ("python", "manage.py"), line
    with redirect_stdout(io.StringIO()) as output, redirect_stderr(output):
        try:
            if name == "runjobs":
                _run_due_jobs(arguments)
            else:
                call_command(name, *arguments)
        except CommandError as error:
            return error.returncode, f"{output.getvalue()}CommandError: {error}\n"
        except SystemExit as error:
            return error.code, output.getvalue()
    return 0, output.getvalue()


def _run_due_jobs(arguments):
    command = load_command_class("django_leasequeue", "runjobs")
    options = command.create_parser("manage.py", "runjobs").parse_args(arguments)
    logger, handler = logging.getLogger("django_leasequeue"), logging.StreamHandler()
    handler.setFormatter(STDERR_FORMATTER)
    level = logger.level
    logger.addHandler(handler)
    logger.setLevel(logging.INFO)
    try:
        run_jobs(queues=options.queues, exclude=options.exclude, raises=False)
    finally:
        logger.removeHandler(handler)
        logger.setLevel(level)
