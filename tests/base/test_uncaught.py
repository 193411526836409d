"""Exit handlers take an exception for the program's failure only if it has ended the program."""

import sys

import pytest
from support.launch import available, run_command, run_ranks

pytestmark = pytest.mark.cold
REPORT = """
import atexit
from pycoll.base.uncaught import uncaught_exception
_ = atexit.register(lambda: print("ended by", repr(uncaught_exception())))
"""
CONSOLE = "import code, sys\nsys.ps1 = '>'\ncode.InteractiveInterpreter().runsource('1 / 0')\n"
NOTEBOOK = """
import asyncio, sys
async def cell():
    try:
        1 / 0
    except Exception:
        sys.last_type, sys.last_value, sys.last_traceback = sys.exc_info()
asyncio.run(cell())
"""


@pytest.mark.quick
@pytest.mark.parametrize(
    ("words", "body", "wanted"),
    [
        ("program.py", CONSOLE + "raise KeyError", "KeyError()"),
        ("-m program", "try: raise KeyError\nfinally: pass", "KeyError()"),
        ("-", "raise KeyboardInterrupt", "KeyboardInterrupt()"),
        ("program.py", CONSOLE, "None"),
        ("program.py", NOTEBOOK, "None"),
        ("-i", "1 / 0\n", "None"),
        ("-m pytest -qs program.py", "import pytest\n@pytest.mark.xfail\ndef test(): assert False", "None"),
    ],
    ids=["script", "module", "input", "console", "notebook", "prompt", "pytest"],
)
def test_which_exception_counts(words, body, wanted, tmp_path, monkeypatch):
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    (tmp_path / "program.py").write_text(REPORT + body)
    done = run_command([sys.executable, *words.split()], input=REPORT + body, cwd=tmp_path)
    assert f"ended by {wanted}" in done.stdout, done


FORKS_IN_A_HANDLER = """
import multiprocessing
from pycoll.runtime.monitor.child_error import call_at_childs_end, childs_error
def child(error):
    call_at_childs_end(lambda: print(repr(childs_error()), flush=True), 0)
    if error:
        raise error
try:
    1 / 0
except ZeroDivisionError:
    for error in (None, KeyError()):
        process = multiprocessing.get_context("fork").Process(target=child, args=[error])
        process.start()
        process.join()
"""


@pytest.mark.quick
def test_a_child_does_not_fail_by_what_its_parent_was_handling():
    assert run_command([sys.executable, "-c", FORKS_IN_A_HANDLER]).stdout.split() == ["None", "KeyError()"]


@pytest.mark.quick
@pytest.mark.mpi
@pytest.mark.skipif(not available("mpi"), reason="no mpirun")
def test_a_handled_exception_does_not_fail_a_job_of_mpirun(tmp_path):
    (tmp_path / "rank.py").write_text("import pycoll\npycoll.init().barrier()\n" + CONSOLE)
    done = run_ranks(tmp_path / "rank.py", 2, "mpi")
    assert done.ok, done


# The launcher is paused until both ranks have exited, so it may see the end of the healthy rank first.
FAILS_UNSEEN = """
import atexit, os, signal, subprocess, time, pycoll
def pause_launcher():
    time.sleep(0.2)  # It forwards the traceback first.
    subprocess.Popen(["sh", "-c", f"sleep 2; kill -CONT {os.getppid()}"])
    os.kill(os.getppid(), signal.SIGSTOP)
comm = pycoll.init()
comm.barrier()
comm.close()
if comm.rank == 1:
    atexit.register(pause_launcher)
    raise KeyError
"""


@pytest.mark.quick
@pytest.mark.mpi
@pytest.mark.skipif(not available("mpi"), reason="no mpirun")
def test_an_uncaught_exception_fails_a_job_of_mpirun():
    done = run_ranks("-c", 2, "mpi", [FAILS_UNSEEN], env={"PYCOLL_LOG": "error"})
    assert done.returncode and not done.timed_out and "KeyError" in done.stderr, done
