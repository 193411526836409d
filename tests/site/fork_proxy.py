"""Hands the program of a Python that a test has started to fork_server.py, and stays as its proxy.

The proxy passes signals on, and ends as the program ends. Every such Python imports this module, so it imports what it
needs only when it needs it.
"""

import marshal
import os
import sys

# By what a server has imported: the variable with its address. Without it programs run where they were started.
SERVERS = {"pycoll": "PYCOLL_TEST_PYCOLL_SERVER", "torch": "PYCOLL_TEST_TORCH_SERVER"}
AT_ONCE = "PYCOLL_TEST_IMPORTS_TORCH"  # Scripts will import torch, if not in their first lines.
# Variables that are read while Python starts or a server imports, by how their names begin.
READ_EARLY = ("PYTHON", "OMP_", "MKL_", "OPENBLAS_", "GLIBC_", "MALLOC_", "LD_PRELOAD", "LANG", "LC_")
READ_EARLY += ("NPY_", "TORCH_", "PYCOLL_SIMD")
READ_AGAIN = ("PYTHONPATH", "PYTHONUNBUFFERED", "PYTHONFAULTHANDLER", "TORCH_NCCL_", "TORCH_DISTRIBUTED_DEBUG")
RIGHTS = ("Umask", "Uid", "Gid", "CapEff", "Seccomp", "NoNewPrivs")  # Lines of /proc/self/status.
NAMESPACES = ("net", "uts", "ipc", "mnt")  # A fork enters these.
FIXED_NAMESPACES = ("pid", "time", "user", "cgroup")
PASSED_ON = ("SIGHUP", "SIGINT", "SIGQUIT", "SIGTERM", "SIGUSR1", "SIGUSR2")
PATIENCE = 300  # Seconds in which a server answers, its imports included.
# The instructions that imports and a docstring are compiled to.
HARMLESS = {"IMPORT_NAME", "IMPORT_FROM", "LOAD_CONST", "LOAD_SMALL_INT", "STORE_NAME", "POP_TOP", "SWAP", "ROT_TWO"}
HARMLESS |= {"RESUME", "NOP", "CACHE", "EXTENDED_ARG", "SETUP_ANNOTATIONS"}

_start = {}


def note_start():
    """Keeps what a program may change, for the case that it begins again in a fork."""
    _start.update(path=list(sys.path), environment=dict(os.environ))


def circumstances():
    """What a fork cannot change; a program that was started under others runs by itself."""
    early = {name: value for name, value in os.environ.items() if name.startswith(READ_EARLY)}
    early = sorted(pair for pair in early.items() if not pair[0].startswith(READ_AGAIN))
    with open("/proc/self/status") as status:
        rights = [line for line in status if line.startswith(RIGHTS)]
    spaces = [namespace(kind) for kind in sorted(os.listdir("/proc/self/ns")) if kind in FIXED_NAMESPACES]
    with open("/proc/self/limits") as limits:
        return sys.prefix, tuple(sys.flags), sys.warnoptions, early, rights, limits.read(), spaces


def namespace(kind):
    return os.readlink(f"/proc/self/ns/{kind}")


def can_begin_again():
    """Whether the program is still among the imports with which it begins."""
    from opcode import opname

    main, frame = None, sys._getframe()
    while frame:
        main, frame = frame if frame.f_globals.get("__name__") == "__main__" else main, frame.f_back
    if not main:
        return sys.argv[0] == "-m"  # Python imports the packages above the module.
    return all(opname[code] in HARMLESS for code in main.f_code.co_code[: main.f_lasti + 2 : 2])


def may_hand_over(server):
    words = sys.orig_argv[1 + (sys.orig_argv[1:2] == ["-u"]) :]
    plain = words and (words[0] in ("-m", "-c") or not words[0].startswith("-"))
    # The stand-in for CUDA has to be there before torch, and MPI starts only once.
    begun = {"cuda_stand_in", "mpi4py.MPI", "torch"} & sys.modules.keys()
    return plain and not begun and SERVERS[server] in os.environ and os.path.exists("/proc/self")


def hand_over(server):
    """Returns only if the server does not take the program."""
    import contextlib
    import select
    import signal
    import socket

    numbers = [getattr(signal, name).value for name in PASSED_ON]
    files = [fd for fd in map(int, os.listdir("/proc/self/fd")) if os.path.exists(f"/proc/self/fd/{fd}")]
    line = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    try:
        line.connect(os.environ[SERVERS[server]])
        spaces = [os.open(f"/proc/self/ns/{kind}", os.O_RDONLY) for kind in NAMESPACES]
        program = _start | {
            "circumstances": circumstances(),
            "command": sys.orig_argv,
            "folder": os.getcwd(),
            "files": files,
            "processors": os.sched_getaffinity(0),
            "ignored": [number for number in numbers if signal.getsignal(number) == signal.SIG_IGN],
        }
        socket.send_fds(line, [marshal.dumps(program)], [*spaces, *files])
        for fd in spaces:
            os.close(fd)
        answers = select.select([line], [], [], PATIENCE)[0]
        if not answers:
            sys.exit(f"the fork server of {server} has not answered in {PATIENCE} s")
        pid = int(line.recv(32))
    except OSError, ValueError:
        return line.close()

    def pass_on(number, _frame):
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)

    for number in numbers:
        signal.signal(number, pass_on)
    for fd in files:  # Who reads a pipe sees its end when the program closes it.
        os.close(fd)
    code = int(line.recv(32) or -signal.SIGKILL)
    if code < 0:
        with contextlib.suppress(OSError):  # SIGKILL has no handler.
            signal.signal(-code, signal.SIG_DFL)
        os.kill(os.getpid(), -code)
    os._exit(code)
