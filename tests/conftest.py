"""For all tests."""

import contextlib
import gc
import os
import re
import sys
from collections.abc import Generator
from importlib.util import find_spec
from pathlib import Path

import cuda_stand_in
import fork_server
import huge_pages
import pytest
from cuda_stand_in import runtime

pytest.register_assert_rewrite("support")
pytest_plugins = ["parallel", "skips", "tiers"]

# Ranks write to one stream: unbuffered, a line and its end would be two writes, and lines of ranks would mix.
os.environ.pop("PYTHONUNBUFFERED", None)
# Each rank that starts imports what it needs. Compiling torch's modules anew would double the seconds that takes.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
# Ranks are forked from this process, and a fork lacks the threads that OpenMP would have made here.
os.environ.setdefault("OMP_NUM_THREADS", "1")
# Pretrained models stay in the user's cache, which moves next, so that they are downloaded once.
os.environ.setdefault("HF_HOME", str(Path(os.environ.get("XDG_CACHE_HOME", Path.home() / ".cache")) / "huggingface"))
# Ranks fail all the time here: their flight records are not to push the user's own out.
os.environ["XDG_CACHE_HOME"] = str(Path(__file__).parents[1] / "build" / "cache")
# Nor do jobs on several hosts use the user's key file.
os.environ["XDG_CONFIG_HOME"] = str(Path(__file__).parents[1] / "build" / "config")
# Processes that tests start are spared the imports of pycoll and torch, or a part of them.
_paths = [str(Path(__file__).parent / "site"), os.environ.get("PYTHONPATH")]
os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, _paths))
# In place of a GPU: from here on pycoll finds one, but ranks that a test starts do so only where the test says it.
if not cuda_stand_in.why_not():
    cuda_stand_in.install()
if not cuda_stand_in.has_gpu():
    sys.modules["triton"] = None  # As in site/sitecustomize.py.


def renew_thread_pool() -> None:
    """In a fork torch does so on first use, without a lock: of two threads that begin together, one would fail."""
    if torch := sys.modules.get("torch"):
        torch.set_num_threads(torch.get_num_threads())


os.register_at_fork(after_in_child=renew_thread_pool)


def pytest_configure(config: pytest.Config) -> None:
    # What the stand-in reports is the last that this process says: pytest would have kept it, and lost it.
    if not cuda_stand_in.why_not():
        runtime.library().stand_in_report_to(os.dup(2))
    # The servers serve all workers. A real GPU's tests are not to depend on what a driver does in a fork.
    stack = contextlib.ExitStack()
    config.add_cleanup(stack.close)
    for server, address in fork_server.SERVERS.items():
        if address not in os.environ and find_spec(server) and not cuda_stand_in.has_gpu():
            stack.enter_context(fork_server.running(server))


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Importing the tests makes millions of objects that live to the end: the garbage collector is to leave them."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    """The mark `cold` holds for a test's fixtures too."""
    with pytest.MonkeyPatch.context() as patch:
        for mark in item.iter_markers("cold"):
            for server in mark.args or fork_server.SERVERS:
                patch.delenv(fork_server.SERVERS[server], raising=False)
        return (yield)


@pytest.fixture(scope="session", autouse=True)
def no_ambient_proxy() -> None:
    """Parties reach the tests' servers directly. The proxy itself stays set, for downloads of models and packages."""
    former = os.environ.get("no_proxy", os.environ.get("NO_PROXY", ""))
    exempt = "*" if former == "*" else f"localhost,127.0.0.0/8,::1,10.0.0.0/8,.invalid,{former}".rstrip(",")
    os.environ.update(no_proxy=exempt, NO_PROXY=exempt)


@pytest.fixture(scope="module", autouse=True)
def cheap_forks() -> None:
    """Once a file, because writes during a fork's life split the huge pages again."""
    huge_pages.collapse()


# A file has this text if it has tests with the marker.
SIGNS_OF_MARKERS = {"gpu": r"mark\.gpu", "mpi": r"mark\.mpi|Start\(|support\.commands"}


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Where "-m" begins by requiring one of these markers, only files that use it are imported. That saves time, and a
    machine with a GPU may lack what the others need."""
    outer = config.option.markexpr or ""
    while outer != (outer := re.sub(r"\([^()]*\)", " group ", outer)):
        pass
    first, *others = outer.split() or [""]
    if first not in SIGNS_OF_MARKERS or "or" in others or not collection_path.match("test_*.py"):
        return None
    return None if re.search(SIGNS_OF_MARKERS[first], collection_path.read_text()) else True


def pytest_itemcollected(item: pytest.Item) -> None:
    is_for_mpich = item.get_closest_marker("mpi") and item.path.match("test_*.py")
    if is_for_mpich and not re.search(SIGNS_OF_MARKERS["mpi"], item.path.read_text()):
        raise pytest.UsageError(f"{item.nodeid} would not run under MPICH: see SIGNS_OF_MARKERS in tests/conftest.py")


@pytest.fixture
def uncompressed(monkeypatch):
    """For tests that count the bytes on a slow link, or need them to take their time."""
    monkeypatch.setenv("PYCOLL_LOSSLESS", "off")
