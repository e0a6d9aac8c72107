"""Helpers for tests that run with both psycopg 3 and psycopg2."""

import pytest
from django.conf import settings

skip_with_psycopg2 = pytest.mark.skipif(
    settings.USES_PSYCOPG2, reason="Requires a feature of psycopg 3"
)
