"""Answer the HTTP requests of the manual's examples without opening a connection."""

import io
from unittest import mock

import requests


def answer_with(*answers):
    """Patch the transport of `requests`. Each answer is a status code or an exception."""
    effects = [_respond(one) if isinstance(one, int) else one for one in answers]
    return mock.patch("requests.adapters.HTTPAdapter.send", side_effect=effects)


def _respond(status):
    response = requests.Response()
    response.status_code, response.raw = status, io.BytesIO()
    return response
