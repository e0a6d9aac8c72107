"""Check that the table of threads in docs/internals/threads.md is complete."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[3]
CREATES_THREAD = re.compile(
    r"(?<!class )\b(Thread|Timer|ThreadPoolExecutor|CallQueue|create_(essential_)?thread)\("
    r"|^class (?!BackgroundChore)\w+\(.*\b(Thread|Background(Thread|Chore)|QueueThreadPool)\b"
    r'|\bthread="',
    re.MULTILINE,
)
# These files only help others to start threads, or inherit the start.
HELPERS = {"threads.py", "thread_pool.py"}


def test_table_lists_each_thread_and_each_file_that_starts_one():
    table = (ROOT / "docs/internals/threads.md").read_text()
    first_column = "".join(re.findall(r"^\|[^|]*", table, re.MULTILINE))
    names, files = set(), set()
    for path in ROOT.glob("django_leasequeue/**/*.py"):
        if CREATES_THREAD.search(source := path.read_text()):
            names.update(re.findall(r'"leasequeue-([a-z-]+)"', source))
            if path.name not in HELPERS:
                files.add(path.relative_to(ROOT).as_posix())
    assert set(re.findall(r"`([a-z-]+)`", first_column)) == names
    assert set(re.findall(r"\(\.\./\.\./(\S+\.py)\)", table)) == files
