"""Print a JSON snapshot of the current code's public API."""

import json
import os

import django

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "tests.settings")
django.setup()

from tests.released.snapshot import taken  # noqa: E402

print(json.dumps(taken(), indent=1, sort_keys=True))
