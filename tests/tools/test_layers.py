"""The include rules hold, and the check can fail."""

import subprocess
import sys
from pathlib import Path

import pytest
from support.launch import run_command

ROOT = Path(__file__).resolve().parents[2]
CHECK = ROOT / "tools" / "check_layers.py"


def check(csrc: Path) -> subprocess.CompletedProcess:
    return run_command([sys.executable, CHECK, csrc])


def test_the_house_keeps_its_rules():
    done = check(ROOT / "csrc")
    assert done.returncode == 0, done.stdout


@pytest.mark.parametrize(
    ("file", "include", "sentence"),
    [
        ("core/dtype.h", '"kernels/reduce.h"', "core may include nothing of ours"),
        ("pattern/ring.h", '"transport/net.h"', "pattern may include core"),
        ("transport/shm/shm.cc", '"kernels/reduce.h"', "transport may include core"),
        (
            "algo/ring.cc",
            '"transport/shm/shm.h"',
            "algo may include of transport only transport/net.h",
        ),
        ("comm/engine.cc", '"transport/shm/shm.h"', "comm may include of transport only"),
        ("algo/ring.cc", '"comm/communicator.h"', "algo may include"),
        ("algo/ring.cc", '"ring.h"', 'write it as "layer/file.h"'),
        ("comm/engine.cc", "<mpi.h>", "only transport/mpi"),
        ("kernels/reduce.cc", "<cuda_runtime.h>", "_cuda"),
        ("comm/engine.cc", "<pybind11/pybind11.h>", "only bind/"),
        ("bind/module.cc", "<torch/extension.h>", "nothing may include it"),
        ("misc/things.h", "<vector>", "no such room"),
    ],
)
def test_each_broken_rule_is_found(tmp_path, file, include, sentence):
    source = tmp_path / file
    source.parent.mkdir(parents=True)
    source.write_text(f"// A comment.\n#include {include}\n")
    done = check(tmp_path)
    assert done.returncode == 1
    assert sentence in done.stdout
    assert len(done.stdout.splitlines()) == 1


def test_what_is_allowed_passes(tmp_path):
    for file, include in {
        "core/buffer.h": '"core/dtype.h"',
        "algo/ring.cc": '"transport/net.h"',
        "transport/mpi/mpi.cc": "<mpi.h>",
        "kernels/device/reduce_cuda.cu": "<cuda_runtime.h>",
        "bind/module.cc": "<pybind11/pybind11.h>",
        "comm/engine.cc": '"transport/wakeup.h"',
    }.items():
        (tmp_path / file).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / file).write_text(f"#include {include}\n")
    done = check(tmp_path)
    assert done.returncode == 0, done.stdout


# ---- Python

PYTHON_CHECK = ROOT / "tools" / "check_python_layers.py"
SOCKETS, PRIVATE = "only control/ opens network sockets", "only comm/ uses a communicator's private attributes"
COMMUNICATOR = {
    "comm/members.py": "class Members:\n    def _leave(self): ...",
    "comm/communicator.py": "class Communicator(Members):\n    def __init__(self):\n        self._roster = []",
}
PROTOCOL = {"runtime/messages/communicator.py": "class Communicator(Protocol):\n    def _abort(self): ..."}


def check_python(package: Path) -> subprocess.CompletedProcess:
    return run_command([sys.executable, PYTHON_CHECK, package])


def write(package: Path, files: dict[str, str]) -> None:
    for file, text in {"__init__.py": "from . import errors", "errors.py": "", **files}.items():
        (package / file).parent.mkdir(exist_ok=True, parents=True)
        (package / file).write_text(f'"""A module."""\n{text}\n')


@pytest.mark.campaign  # make lint runs the same check.
def test_the_package_keeps_its_rules():
    done = check_python(ROOT / "pycoll")
    assert done.returncode == 0, done.stdout


@pytest.mark.parametrize(
    ("files", "sentence"),
    [
        (
            {"codec/base.py": "from .parse import parse", "codec/parse.py": "from . import base"},
            "in a cycle: codec.base -> codec.parse -> codec.base",
        ),
        (
            {"codec/__init__.py": "from .base import Codec", "codec/base.py": "from . import Codec"},
            "in a cycle: codec -> codec.base -> codec",
        ),
        (
            {"codec/a.py": "def load():\n    from .b import B", "codec/b.py": "from .a import A"},
            "in a cycle: codec.a -> codec.b -> codec.a",
        ),
        (
            {"codec/a.py": "if TYPE_CHECKING:\n    from .b import B", "codec/b.py": "from .a import A"},
            "in a cycle: codec.a -> codec.b -> codec.a",
        ),
        ({"errors.py": "from . import init"}, "in a cycle: __init__ -> errors -> __init__"),
        ({"pool/pool.py": "import socket\nsocket.socket()"}, SOCKETS),
        ({"pool/pool.py": "from socket import create_connection as dial\ndial(place)"}, SOCKETS),
        ({"pool/pool.py": "from http.server import HTTPServer\nclass Page(HTTPServer): ..."}, SOCKETS),
        ({"torch/group.py": "import torch.distributed as dist\ndist.TCPStore(host, 0)"}, SOCKETS),
        ({"pool/pool.py": "import pickle\npickle.loads(data)"}, "load pickles"),
        ({"pool/pool.py": "from pickle import loads\nmap(loads, data)"}, "load pickles"),
        ({"pool/pool.py": "import pickle\nclass Reader(pickle.Unpickler): ..."}, "load pickles"),
        ({"pool/pool.py": "from ..runtime.messages.unpickling import unpickle\nunpickle(data)"}, "load pickles"),
        ({"optim/checkpoint.py": "import torch\ntorch.load(path)"}, "load pickles"),
        ({"data/shards.py": "import numpy as np\nnp.load(path, allow_pickle=True)"}, "load pickles"),
        ({"optim/wrapper.py": "sys._getframe(1).f_locals"}, "only torch_internals/"),
        ({"optim/wrapper.py": "getattr(frame, 'f_locals')"}, "only torch_internals/"),
        ({"optim/wrapper.py": "gc.get_referrers(kind)"}, "only torch_internals/"),
        ({"optim/wrapper.py": "from gc import get_objects as everything"}, "only torch_internals/"),
        ({"optim/wrapper.py": "cell.cell_contents = patch"}, "only torch_internals/"),
        ({"pool/pool.py": "self._comm._anything"}, PRIVATE),
        ({"pool/pool.py": "getattr(comm, '_anything')"}, PRIVATE),
        ({**COMMUNICATOR, "pool/pool.py": "ranks._roster"}, PRIVATE),
        ({**COMMUNICATOR, "pool/pool.py": "ranks._leave()"}, PRIVATE),
        ({**PROTOCOL, "runtime/messages/requests.py": "comm._roster"}, PRIVATE),
        ({**PROTOCOL, "pool/pool.py": "comm._abort()"}, PRIVATE),
        ({"elastic/handover.py": "batches._cursor"}, "private to another module"),
        ({"data/ledger.py": "getattr(optimizer, '_on_failure', None)"}, "private to another module"),
    ],
    ids=str,
)
def test_each_broken_rule_of_python_is_found(tmp_path, files, sentence):
    write(tmp_path, files)
    done = check_python(tmp_path)
    assert done.returncode == 1
    assert sentence in done.stdout
    assert len(done.stdout.splitlines()) == 1


def test_imports_that_are_allowed_pass(tmp_path):
    files = {
        "codec/__init__.py": "from .base import Codec",
        "codec/base.py": "from .. import _core\nfrom ..errors import Error",
        "codec/parse.py": "from .base import Codec",
        "gossip/mixing.py": "from .. import codec\nfrom ..comm import Communicator",
        "cli/tune.py": "from ..gossip import mixing",
    }
    write(tmp_path, files)
    done = check_python(tmp_path)
    assert done.returncode == 0, done.stdout


def test_sockets_pickles_and_private_names_that_are_allowed_pass(tmp_path):
    files = {
        **COMMUNICATOR,
        **PROTOCOL,
        "runtime/control/dial.py": "import socket\nsocket.socket()",
        "pool/worker.py": "import pickle, socket\nsocket.socket(socket.AF_UNIX), socket.gethostname(), pickle.dumps(1)",
        "runtime/messages/pickling.py": "import pickle\npickle.loads(data)",
        "runtime/messages/requests.py": "comm._abort()",
        "comm/world.py": "comm._roster",
        "data/batches.py": "class Batches:\n    _cursor = None\n\nbatches._cursor, position._replace()",
        "runtime/torch_internals/frames.py": "frame.f_locals, gc.get_objects()",
        "pool/pool.py": "class Pool:\n    _roster = []\n\npool._roster, self._comm.rank, comm.__class__",
    }
    write(tmp_path, files)
    done = check_python(tmp_path)
    assert done.returncode == 0, done.stdout
