"""Test settings with the manual's router, which keeps the queue "mail" in `other`."""

from pathlib import Path

from tests.settings import *  # noqa: F403

_PAGE = (Path(__file__).parents[3] / "docs/reference/scaling.md").read_text()
_SOURCE = "class QueueRouter" + _PAGE.split("class QueueRouter")[1].split("```")[0]
_namespace = {}
exec(_SOURCE.replace('"mail_jobs"', '"other"'), _namespace)
QueueRouter = _namespace["QueueRouter"]
DATABASE_ROUTERS = [QueueRouter()]
