"""Functions that use the libraries of the `task-libraries` extra, which CI doesn't install."""

import asyncio
import io
import multiprocessing
import os

from tests.functions.catalog import function
from tests.functions.gate import wait


def _sum_of_square(gate):
    import numpy

    matrix = numpy.ones((300, 300))
    return float((matrix @ matrix * wait(gate) @ matrix).sum())


@function(library="numpy")
def numpy_in_fork(gate):
    import numpy

    # The product starts the threads of BLAS, which the fork doesn't inherit.
    matrix = numpy.ones((300, 300))
    trace = float((matrix @ matrix).trace())
    with multiprocessing.get_context("fork").Pool(1) as pool:
        return [trace, pool.apply(_sum_of_square, [gate])]


def _run_parallel(backend, gate):
    from joblib import Parallel, delayed

    return Parallel(2, backend)(delayed(wait)(gate, factor) for factor in range(4))


@function(library="joblib")
def joblib_multiprocessing(gate):
    return _run_parallel("multiprocessing", gate)


# loky keeps its processes for the next call.
@function(library="joblib", outlives_call=True)
def joblib_loky(gate):
    return _run_parallel("loky", gate)


@function(library="joblib", works_in_thread=True)
def joblib_threading(gate):
    return _run_parallel("threading", gate)


@function(library="numpy")
def numpy_product(gate):
    return _sum_of_square(gate)


@function(library="PIL")
def pillow_thumbnail(gate):
    from PIL import Image

    class Upload(io.BytesIO):
        def write(self, data):
            wait(gate)
            return super().write(data)

    image, upload = Image.radial_gradient("L"), Upload()
    image.thumbnail((32, 32))
    image.save(upload, "PNG")
    return Image.open(upload).histogram()


@function(library="httpx")
def httpx_client(gate):
    import httpx

    return httpx.get(gate, timeout=None).json()


@function(library="httpx")
def httpx_async_client(gate):
    import httpx

    async def main():
        async with httpx.AsyncClient(timeout=None) as client:
            return (await client.get(gate)).json()

    return asyncio.run(main())


def _launch(playwright):
    return playwright.chromium.launch(
        executable_path=os.environ["CHROMIUM"],
        # Keep the browser's own services off the network.
        args=[
            "--no-proxy-server",
            "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
        ],
    )


def _read_page(playwright, gate):
    browser = _launch(playwright)
    page = browser.new_page()
    page.goto(gate, timeout=0)
    text = page.inner_text("body")
    browser.close()
    return text


@function(library="playwright")
def playwright_sync(gate):
    from playwright.sync_api import sync_playwright

    with sync_playwright() as playwright:
        return _read_page(playwright, gate)


@function(library="playwright")
def playwright_async(gate):
    from playwright.async_api import async_playwright

    async def main():
        async with async_playwright() as playwright:
            page = await (await _launch(playwright)).new_page()
            await page.goto(gate, timeout=0)
            return await page.inner_text("body")

    return asyncio.run(main())


# The driver stays, and so does a running event loop in the thread.
@function(library="playwright", outlives_call=True)
def playwright_never_stopped(gate):
    from playwright.sync_api import sync_playwright

    return _read_page(sync_playwright().start(), gate)
