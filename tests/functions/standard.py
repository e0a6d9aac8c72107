"""Functions that use the standard library and Django as tasks commonly do.

The functions start in this order. Those that fork come first, because a fork inherits
the sockets and pipes of other threads, and would keep their connections to a gate open.
"""

import asyncio
import contextlib
import contextvars
import io
import multiprocessing
import os
import queue
import select
import shlex
import signal
import subprocess
import tempfile
import threading
import urllib.request
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from subprocess import DEVNULL, PIPE

import django
from asgiref.sync import async_to_sync, sync_to_async
from django.core.management import call_command
from django.db import connection

from tests.functions.catalog import function
from tests.functions.gate import command, connect, parse, put, wait

# A timeout that is never reached. With a timeout, many waits poll instead of blocking.
HOUR = 3600


def query(number):
    with connection.cursor() as cursor:
        cursor.execute("SELECT %s + 1", [number])
        return cursor.fetchone()[0]


def next_job(gate):
    """Use the thread's connection, an event loop and a program, which a job may have spoiled."""
    return [query(1), asyncio.run(sync_to_async(query)(2)), subprocess.call(["false"])]


# --- multiprocessing and ProcessPoolExecutor


def _map_in_pool(method, gate, size=1):
    with multiprocessing.get_context(method).Pool(size) as pool:
        return pool.starmap(wait, [(gate, 1), (gate, 2)])


def _map_in_executor(method, gate):
    with ProcessPoolExecutor(1, multiprocessing.get_context(method)) as executor:
        return list(executor.map(wait, [gate, gate], [1, 2]))


@function()
def pool_fork(gate):
    return _map_in_pool("fork", gate, size=3)


@function()
def executor_fork(gate):
    return _map_in_executor("fork", gate)


@function()
def process_with_queue(gate):
    context = multiprocessing.get_context("fork")
    results = context.Queue()
    process = context.Process(target=put, args=(gate, results))
    process.start()
    number = results.get()
    process.join()
    return [number, process.exitcode]


@function()
def process_terminated(gate):
    process = multiprocessing.get_context("fork").Process(target=signal.pause)
    process.start()
    number = int(subprocess.check_output(command(gate)))
    process.terminate()
    process.join()
    return [number, process.exitcode]


@function()
def process_with_manager(gate):
    context = multiprocessing.get_context("fork")
    with context.Manager() as manager:
        results = manager.Queue()
        process = context.Process(target=put, args=(gate, results))
        process.start()
        process.join()
        return results.get_nowait()


@function()
def pool_with_programs(gate):
    with multiprocessing.get_context("fork").Pool(1) as pool:
        return list(map(int, pool.imap(subprocess.check_output, [command(gate)] * 3)))


@function()
def pool_spawn(gate):
    return _map_in_pool("spawn", gate)


@function()
def pool_forkserver(gate):
    return _map_in_pool("forkserver", gate)


@function()
def executor_spawn(gate):
    return _map_in_executor("spawn", gate)


def _query_after(gate):
    return query(wait(gate))


@function(is_slow=True)
def executor_with_django(gate):
    context = multiprocessing.get_context("forkserver")
    with ProcessPoolExecutor(1, context, django.setup) as executor:
        return executor.submit(_query_after, gate).result()


# --- subprocess


@function()
def program_output(gate):
    done = subprocess.run(command(gate), capture_output=True, text=True, check=True)
    return [done.stdout, done.stderr]


@function()
def program_with_empty_environment(gate):
    return subprocess.check_output(command(gate), env={}, text=True)


@function()
def program_in_empty_context(gate):
    # Playwright starts its driver in a greenlet, which has no context variables either.
    return int(contextvars.Context().run(subprocess.check_output, command(gate)))


@function()
def program_timed_out(gate):
    with subprocess.Popen(["sleep", str(HOUR)]) as program:
        try:
            program.wait(0.01)
        except subprocess.TimeoutExpired:
            subprocess.run(command(gate), stdout=DEVNULL, timeout=HOUR, check=True)
        finally:
            program.terminate()
    return program.returncode


@function()
def program_without_cleanup(gate):
    program = subprocess.Popen(command(gate), stdout=PIPE)
    program.wait(HOUR)
    return int(program.communicate()[0])


@function(escapes_group=True)
def program_in_new_session(gate):
    return subprocess.check_output(command(gate), start_new_session=True, text=True)


@function(escapes_group=True)
def program_ignoring_sigterm(gate):
    script = f"trap '' TERM; {shlex.join(command(gate))}"
    return subprocess.check_output(script, shell=True, text=True)


@function(outlives_call=True, outlives_exit=True)
def program_left_on_purpose(gate):
    number = int(subprocess.check_output(command(gate)))
    subprocess.run(f"sleep {HOUR} &", shell=True, check=True)
    return number


@function()
def program_retried(gate):
    for _ in range(3):
        with contextlib.suppress(Exception):
            return int(subprocess.check_output(command(gate)))
    raise RuntimeError("The program failed three times.")


@function()
def pipeline(gate):
    with subprocess.Popen(["tr", "0-8", "1-9"], stdin=PIPE, stdout=PIPE) as sink:
        subprocess.check_call(command(gate), stdout=sink.stdin)
        return int(sink.communicate()[0])


@function()
def full_pipes(gate):
    script = f"{shlex.join(command(gate))} >&2 && cat"
    done = subprocess.run(
        script, shell=True, input=bytes(2**20), capture_output=True, check=True
    )
    return [len(done.stdout), int(done.stderr)]


@function()
def shell_with_timeout(gate):
    # After an exception, run() kills the shell but not the shell's programs.
    script = f"yes | {shlex.join(command(gate))} && yes | head -1"
    with tempfile.TemporaryFile("w+") as file:
        subprocess.check_call(
            script, shell=True, stdout=file, stderr=file, timeout=HOUR
        )
        file.seek(0)
        return file.read()


@function()
def shell_in_background(gate):
    # The shell exits at once, so its program is an orphan.
    return int(subprocess.check_output(f"{shlex.join(command(gate))} &", shell=True))


@function()
def os_system(gate):
    with tempfile.NamedTemporaryFile() as file:
        status = os.system(f"{shlex.join(command(gate))} > {file.name}; exit 3")
        return [int(file.read()), os.waitstatus_to_exitcode(status)]


# --- Threads


@function(works_in_thread=True)
def thread_executor(gate):
    with ThreadPoolExecutor(2) as executor:
        return list(executor.map(wait, [gate, gate], [1, 2]))


@function()
def thread_executor_with_program(gate):
    with ThreadPoolExecutor(1) as executor:
        return list(
            map(int, executor.map(subprocess.check_output, [command(gate)] * 2))
        )


@function(works_in_thread=True)
def thread_with_queue(gate):
    results = queue.Queue()
    threading.Thread(target=put, args=(gate, results)).start()
    return results.get()


# --- Event loops


async def _fetch(gate):
    with connect(gate) as sock:
        sock.setblocking(False)
        response = b""
        while data := await asyncio.get_running_loop().sock_recv(sock, 1024):
            response += data
    return parse(response)


async def _fetch_between_queries(gate):
    first = await sync_to_async(query)(1)
    return await sync_to_async(query)(first + await _fetch(gate))


@function()
def asyncio_task_group(gate):
    async def main():
        async with asyncio.timeout(HOUR), asyncio.TaskGroup() as group:
            tasks = [group.create_task(_fetch(gate)) for _ in range(2)]
        return [task.result() for task in tasks]

    return asyncio.run(main())


@function()
def asyncio_queries(gate):
    return asyncio.run(_fetch_between_queries(gate))


@function()
def asyncio_program(gate):
    async def main():
        program = await asyncio.create_subprocess_exec(*command(gate), stdout=PIPE)
        output, _ = await program.communicate()
        return [int(output), program.returncode]

    return asyncio.run(main())


@function(works_in_thread=True)
def asyncio_to_thread(gate):
    return asyncio.run(asyncio.to_thread(wait, gate))


@function()
def asyncio_closed_loop(gate):
    loop = asyncio.new_event_loop()
    asyncio.set_event_loop(loop)
    task = loop.create_task(_fetch(gate))
    try:
        return loop.run_until_complete(task)
    finally:
        task.get_coro().close()
        loop.close()


@function(needs_main_thread=True)
def asyncio_signal_handler(gate):
    async def main():
        received = asyncio.Event()
        asyncio.get_running_loop().add_signal_handler(signal.SIGUSR1, received.set)
        number = await _fetch(gate)
        os.kill(os.getpid(), signal.SIGUSR1)
        await received.wait()
        return number

    return asyncio.run(main())


@function(works_in_thread=True)
def async_to_sync_queries(gate):
    return async_to_sync(_fetch_between_queries)(gate)


# --- Others


@function()
def management_command(gate):
    output = io.StringIO()
    call_command("convert", gate, stdout=output)
    return output.getvalue()


@function()
def http_request(gate):
    with urllib.request.urlopen(gate, timeout=HOUR) as response:
        return [response.status, int(response.read())]


@function()
def polling(gate):
    with connect(gate) as sock, sock.makefile("rb") as response:
        while not select.select([sock], [], [], 0.1)[0]:
            query(1)
        return parse(response.read())


@function(needs_main_thread=True)
def alarm(gate):
    def give_up(*_):
        raise TimeoutError

    signal.signal(signal.SIGALRM, give_up)
    number = wait(gate)
    try:
        signal.setitimer(signal.ITIMER_REAL, 0.01)
        threading.Event().wait()
    except TimeoutError:
        return number
