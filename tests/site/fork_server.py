"""Processes that have imported pycoll, or torch, and fork the programs that tests start: to import takes longer than
most of these run.

A program comes from fork_proxy.py. It gets the proxy's arguments, environment, folder, open files, processors and
namespaces, and ends with it. What it cannot get is the proxy's process id, and so its SIGSTOP: tests that need these,
or whose subject is how a process starts, are marked `cold`.
"""

import atexit
import contextlib
import ctypes
import faulthandler
import fcntl
import gc
import importlib
import io
import marshal
import os
import runpy
import select
import signal
import socket
import sys
import types

import huge_pages
from fork_proxy import AT_ONCE, NAMESPACES, SERVERS, circumstances, namespace, note_start

MARK = "PYCOLL_TEST_RUN"  # By this variable launch.py finds the processes of a run.
# Torch's server does not import pycoll, since torch is to find the backend by itself.
MODULES = {
    "pycoll": ("numpy.random", "numpy.testing", "pycoll", "pycoll.cli.run"),
    "torch": ("torch", "torch._dynamo", "torch.distributed.run", "sklearn.datasets", "sklearn.model_selection"),
}
HOLD_GROUPS = ("pycoll", "torch.distributed.distributed_c10d")  # What these modules do at exit is under test.
MOST_FILES = 250  # Linux passes 253 in one message.
MOST_BYTES = 128 << 10


def serve(listener):
    """Returns in a fork, with its program. The server ends with its standard input."""
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    while sys.stdin not in select.select([listener, sys.stdin], [], [])[0]:
        proxy = listener.accept()[0]
        if os.fork() == 0:
            listener.close()
            return fork_program(proxy)
        proxy.close()
    os._exit(0)


def fork_program(proxy):
    """Returns in a fork; this process tells the proxy how that one ends, or kills it if the proxy ends first."""
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    message, fds, _, _ = socket.recv_fds(proxy, MOST_BYTES, MOST_FILES)
    if not message:  # The proxy was killed first.
        os._exit(0)
    program = marshal.loads(message)
    if program["circumstances"] != circumstances():
        os._exit(0)
    # Not every Python has os.pidfd_open, so SIGCHLD tells of the program's end, through this pipe.
    ended, wakeup = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
    pid = os.fork()
    if pid == 0:
        proxy.close()
        os.close(ended)
        os.close(wakeup)
        take_over(program, fds)
        return sys.orig_argv[1:]
    for fd in fds:
        os.close(fd)
    with contextlib.suppress(OSError):
        proxy.send(b"%d" % pid)
    signal.set_wakeup_fd(wakeup)
    signal.signal(signal.SIGCHLD, lambda *_: None)
    while not os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT):
        if proxy in select.select([proxy, ended], [], [])[0]:
            os.kill(pid, signal.SIGKILL)
            break
        os.read(ended, 64)
    with contextlib.suppress(OSError):
        proxy.send(b"%d" % os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
    os._exit(0)


def take_over(program, fds):
    """Gives this fork what the proxy has."""
    libc = ctypes.CDLL(None, use_errno=True)
    for kind, fd in zip(NAMESPACES, fds, strict=False):
        if os.readlink(f"/proc/self/fd/{fd}") != namespace(kind) and libc.setns(fd, 0) != 0:
            raise OSError(ctypes.get_errno(), f"the fork server cannot enter the {kind} namespace of its proxy")
    aside = [fcntl.fcntl(fd, fcntl.F_DUPFD, max(program["files"]) + 1) for fd in fds[len(NAMESPACES) :]]
    for fd in fds:
        os.close(fd)
    for fd, number in zip(aside, program["files"], strict=True):
        os.dup2(fd, number)
        os.close(fd)
    os.setsid()
    os.chdir(program["folder"])
    os.sched_setaffinity(0, program["processors"])
    for number in program["ignored"]:
        signal.signal(number, signal.SIG_IGN)
    # /proc shows the environment that the server was started with, which has room for the mark.
    libc.getenv.restype = ctypes.c_void_p
    mark = program["environment"].get(MARK, "").encode()[: len(os.environ[MARK])]
    ctypes.memmove(libc.getenv(MARK.encode()), mark + b"\0", len(mark) + 1)
    os.environ.clear()
    os.environ.update(program["environment"])
    sys.modules["tempfile"].tempdir = None
    sys.path[:] = program["path"]
    sys.path_importer_cache.clear()
    sys.orig_argv = program["command"]
    note_start()
    unbuffered = bool(os.environ.get("PYTHONUNBUFFERED")) or sys.orig_argv[1] == "-u"
    sys.stdout.reconfigure(line_buffering=os.isatty(1))
    for stream in (sys.stdout, sys.stderr):
        stream.reconfigure(write_through=unbuffered, line_buffering=stream.line_buffering or unbuffered)
    if os.environ.get("PYTHONFAULTHANDLER"):
        faulthandler.enable()
    # Each process draws its own seeds, and ranks that forget to agree on their weights are to differ.
    sys.modules["numpy"].random.seed()
    if "torch" in sys.modules:
        sys.modules["torch"].seed()
        sys.modules["torch.distributed"].set_debug_level_from_env()
        sys.modules["_pycoll_startup.torch"].register()  # It reads the environment.
        os.environ[AT_ONCE] = "1"


def run(words):
    """What Python does with its command line."""
    words = words[1:] if words[0] == "-u" else words
    main = sys.modules["__main__"] = types.ModuleType("__main__")
    if words[0] == "-m":
        sys.argv = ["-m", *words[2:]]
        sys.path.insert(0, os.getcwd())
        if not hasattr(sys.modules.get(words[1]), "__path__"):  # Of a package, Python runs the __main__.
            sys.modules.pop(words[1], None)
        runpy._run_module_as_main(words[1])
    elif words[0] == "-c":
        sys.argv = ["-c", *words[2:]]
        sys.path.insert(0, "")
        exec(compile(words[1], "<string>", "exec"), vars(main))
    else:
        sys.argv = list(words)
        sys.path.insert(0, os.path.dirname(os.path.realpath(words[0])))
        main.__file__ = os.path.abspath(words[0])
        with io.open_code(main.__file__) as source:
            code = compile(source.read(), main.__file__, "exec")
        exec(code, vars(main))


class Spared(list):
    """Names of modules that are not taken apart at exit, which would make a fork copy all their pages."""

    def __del__(self):
        for name in self:
            ctypes.pythonapi.Py_IncRef(ctypes.py_object(sys.modules.get(name)))
            sys.modules[name] = None


def main():
    listener, server = socket.socket(fileno=int(sys.argv[1])), sys.argv[2]
    sys.modules["__main__"].__name__ = "server"  # The proxy looks for the frames of a program.
    before, imported = set(sys.modules), []
    # atexit drops its handlers in the order of their registration, and pycoll may leave only when its own is dropped.
    atexit.register(lambda: atexit.register(id, Spared(imported)))
    for name in (*MODULES[server], *sys.argv[3:]):
        with contextlib.suppress(ModuleNotFoundError):
            importlib.import_module(name)
    assert SERVERS.keys() & sys.modules.keys() == {server}
    imported += [name for name in sys.modules.keys() - before if not name.startswith(HOLD_GROUPS)]
    gc.freeze()
    huge_pages.collapse()
    if server == "torch":
        # The destructors of torch's libraries are skipped too. Those of libraries that a program loads come earlier.
        libc = ctypes.CDLL(None)
        libc.on_exit(libc._exit, None)
    run(serve(listener))


@contextlib.contextmanager
def running(server, *more):
    """For programs that are started meanwhile. It listens at once, and answers when it has imported all and `more`."""
    import subprocess
    import tempfile

    with tempfile.TemporaryDirectory() as folder, socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
        address = os.path.join(folder, "socket")
        listener.bind(address)
        listener.listen(128)
        command = [sys.executable, "-c", "import fork_server; fork_server.main()", str(listener.fileno()), server]
        env = {name: value for name, value in os.environ.items() if name not in SERVERS.values()} | {MARK: "-" * 32}
        options = {"cwd": os.path.dirname(__file__), "pass_fds": [listener.fileno()], "start_new_session": True}
        process = subprocess.Popen([*command, *more], env=env, stdin=subprocess.PIPE, stdout=subprocess.PIPE, **options)
        listener.close()
        os.environ[SERVERS[server]] = address
        try:
            yield
        finally:
            del os.environ[SERVERS[server]]
            process.kill()
            process.communicate(timeout=60)
