"""The call of a function, which the script and the tasks share."""

import os

from django_leasequeue import clock
from tests.functions import gate, libraries, standard  # noqa: F401
from tests.functions.catalog import FUNCTIONS


def call(name, url):
    """Tell the test where and when this run started, and call the function once it allows."""
    gate.wait(f"{url}/start?pid={os.getpid()}&time={clock.now()}")
    function = standard.next_job if name == "next_job" else FUNCTIONS[name].call
    return function(f"{url}/work")
