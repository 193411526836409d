"""A process that has imported torch, and forks the programs that tests start: each would need seconds to import it.

The Python that a test has started hands its program over (see sitecustomize.py), and stays as its proxy: it passes
signals on, and ends as the program ends. The program gets the proxy's arguments, environment, folder, open files,
processors and namespaces, and ends with it. What it cannot get is the proxy's process id, and so its SIGSTOP: tests
that need these, or whose subject is how a process starts, are marked `cold`. The server does not import pycoll.
"""

import contextlib
import ctypes
import fcntl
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

ADDRESS = "PYCOLL_TEST_FORK_SERVER"  # Where it listens; without it every program starts by itself.
AT_ONCE = "PYCOLL_TEST_IMPORTS_TORCH"  # Scripts will import torch, if not in their first lines.
MARK = "PYCOLL_TEST_RUN"  # By this variable launch.py finds the processes of a run.
MODULES = ("torch", "torch._dynamo", "torch.distributed.run", "sklearn.datasets", "sklearn.model_selection")
# Variables that are read while Python starts or these modules are imported, by how their names begin.
READ_EARLY = ("PYTHON", "OMP_", "MKL_", "OPENBLAS_", "GLIBC_", "MALLOC_", "LD_PRELOAD", "TORCH_", "LANG", "LC_")
READ_AGAIN = ("PYTHONPATH", "PYTHONUNBUFFERED", "TORCH_NCCL_")
NAMESPACES = ("net", "uts", "ipc", "mnt")
PASSED_ON = (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2)
MOST_FILES = 250  # Linux passes 253 in one message.
MOST_BYTES = 128 << 10


def circumstances():
    """What a fork cannot change; a program that was started under others runs by itself."""
    early = {name: value for name, value in os.environ.items() if name.startswith(READ_EARLY)}
    early = sorted(pair for pair in early.items() if not pair[0].startswith(READ_AGAIN))
    with open("/proc/self/status") as status:
        rights = [line for line in status if line.startswith(("Uid", "Gid", "CapEff", "Seccomp", "NoNewPrivs"))]
    with open("/proc/self/limits") as limits:
        return sys.prefix, tuple(sys.flags), sys.warnoptions, early, rights, limits.read(), namespace("pid")


def namespace(kind):
    return os.readlink(f"/proc/self/ns/{kind}")


# ---- The proxy


def hand_over(path, environment):
    """Returns only if the server does not take the program. path, environment: as they were before it began."""
    files = [fd for fd in map(int, os.listdir("/proc/self/fd")) if os.path.exists(f"/proc/self/fd/{fd}")]
    try:
        server = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        server.connect(os.environ[ADDRESS])
        spaces = [os.open(f"/proc/self/ns/{kind}", os.O_RDONLY) for kind in NAMESPACES]
        program = {
            "circumstances": circumstances(),
            "words": sys.orig_argv[1:],
            "path": path,
            "environment": environment,
            "folder": os.getcwd(),
            "files": files,
            "processors": os.sched_getaffinity(0),
            "ignored": [int(number) for number in PASSED_ON if signal.getsignal(number) == signal.SIG_IGN],
        }
        socket.send_fds(server, [marshal.dumps(program)], [*spaces, *files])
        for fd in spaces:
            os.close(fd)
        pid = int(server.recv(32))
    except (OSError, ValueError):
        return server.close()
    for number in PASSED_ON:
        signal.signal(number, lambda number, _: pass_on(pid, number))
    for fd in files:  # Who reads a pipe sees its end when the program closes it.
        os.close(fd)
    code = int(server.recv(32) or -signal.SIGKILL)
    if code < 0:
        with contextlib.suppress(OSError):  # SIGKILL has no handler.
            signal.signal(-code, signal.SIG_DFL)
        os.kill(os.getpid(), -code)
    os._exit(code)


def pass_on(pid, number):
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, number)


# ---- The server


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
    program = marshal.loads(message)
    if program["circumstances"] != circumstances():
        os._exit(0)
    pid = os.fork()
    if pid == 0:
        proxy.close()
        take_over(program, fds)
        return program["words"]
    for fd in fds:
        os.close(fd)
    with contextlib.suppress(OSError):
        proxy.send(b"%d" % pid)
    if proxy in select.select([proxy, os.pidfd_open(pid)], [], [])[0]:
        os.kill(pid, signal.SIGKILL)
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
    os.environ.update(program["environment"], **{AT_ONCE: "1"})
    sys.modules["tempfile"].tempdir = None
    sys.path[:] = program["path"]
    sys.path_importer_cache.clear()
    unbuffered = bool(os.environ.get("PYTHONUNBUFFERED")) or "-u" in program["words"][:1]
    sys.stdout.reconfigure(line_buffering=os.isatty(1))
    for stream in (sys.stdout, sys.stderr):
        stream.reconfigure(write_through=unbuffered, line_buffering=stream.line_buffering or unbuffered)
    # Each process draws its own seeds, and ranks that forget to agree on their weights are to differ.
    sys.modules["torch"].seed()
    sys.modules["numpy"].random.seed()


def run(words):
    """What Python does with its command line."""
    words = words[1:] if words[0] == "-u" else words
    main = sys.modules["__main__"] = types.ModuleType("__main__")
    if words[0] == "-m":
        sys.argv = ["-m", *words[2:]]
        sys.path.insert(0, os.getcwd())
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


def main():
    listener = socket.socket(fileno=int(sys.argv[1]))
    for name in MODULES:
        with contextlib.suppress(ModuleNotFoundError):
            importlib.import_module(name)
    assert "pycoll" not in sys.modules
    run(serve(listener))


@contextlib.contextmanager
def running():
    """For programs that are started meanwhile. It listens at once, and answers when it has imported all."""
    import subprocess
    import tempfile

    with tempfile.TemporaryDirectory() as folder, socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
        address = os.path.join(folder, "socket")
        listener.bind(address)
        listener.listen(128)
        command = [sys.executable, "-c", "import fork_server; fork_server.main()", str(listener.fileno())]
        env = {name: value for name, value in os.environ.items() if name != ADDRESS} | {MARK: "-" * 32}
        options = {"cwd": os.path.dirname(__file__), "pass_fds": [listener.fileno()], "start_new_session": True}
        server = subprocess.Popen(command, env=env, stdin=subprocess.PIPE, stdout=subprocess.PIPE, **options)
        listener.close()
        os.environ[ADDRESS] = address
        try:
            yield
        finally:
            del os.environ[ADDRESS]
            server.kill()
            server.communicate(timeout=60)
