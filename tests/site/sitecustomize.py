"""Imported by every Python that a test starts, before its program: makes large imports cheap.

Tests start over a thousand Pythons. A program that has done nothing but import when it comes to NumPy, pycoll or torch
is handed to a fork server. In the others the garbage collector is kept out of large imports, whose objects live to the
end: it would walk them again and again while they are made, and at exit.
"""

import gc
import importlib
import os
import sys
from importlib.util import find_spec

import fork_proxy

FOLDER = os.path.dirname(__file__)
SERVER_OF = {"numpy": "pycoll", "pycoll": "pycoll", "torch": "torch", "sklearn": "torch"}
LARGE = {
    *("numpy", "pycoll", "pycoll.cli", "matplotlib.pyplot"),
    *("torch", "torch._dynamo", "sklearn", "sklearn.datasets", "lightning", "accelerate"),
    *("transformers", "transformers.trainer", "peft"),
}


class Finder:
    """Finds a large module as the other finders do, and takes what its import makes out of the collector's sight."""

    @staticmethod
    def find_spec(name, path=None, target=None):
        if name not in LARGE:
            return None
        LARGE.remove(name)
        if name in SERVER_OF and fork_proxy.may_hand_over(SERVER_OF[name]) and fork_proxy.can_begin_again():
            fork_proxy.hand_over(SERVER_OF[name])
        spec = find_spec(name)
        if spec is None:
            return None
        execute = spec.loader.exec_module

        def exec_module(module):
            if not gc.isenabled():
                return execute(module)
            gc.disable()
            try:
                return execute(module)
            finally:
                gc.freeze()
                gc.enable()

        spec.loader.exec_module = exec_module
        return spec


sys.meta_path.insert(0, Finder)
if not os.path.exists("/dev/nvidiactl"):
    sys.modules["triton"] = None  # It serves only GPUs, and at exit reports each frozen object of its own as a leak.

# The machine may have a sitecustomize of its own, which this one hides.
_ours = sys.modules.pop(__name__)
sys.path[:] = [path for path in sys.path if path != FOLDER]
try:
    importlib.import_module(__name__)
except ModuleNotFoundError:
    sys.modules[__name__] = _ours

fork_proxy.note_start()
# A process that multiprocessing spawns cannot begin again, as it reads its task from a pipe first.
_at_once = fork_proxy.AT_ONCE in os.environ and (sys.argv[0].endswith(".py") or "--multiprocessing-fork" in sys.argv)
if _at_once and fork_proxy.may_hand_over("torch"):
    fork_proxy.hand_over("torch")
