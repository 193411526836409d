"""Imported by every Python that a test starts, before its program: makes large imports cheap.

Tests start about two thousand processes. A program that has done nothing but import when it comes to torch is handed
to fork_server.py. In the others the garbage collector is kept out of large imports, whose objects live to the end: it
would walk them again and again while they are made, and at exit.
"""

import gc
import importlib
import os
import sys
from importlib.util import find_spec, module_from_spec, spec_from_file_location

FOLDER = os.path.dirname(__file__)
ENVIRONMENT = dict(os.environ)
LARGE = {
    *("numpy", "pycoll", "pycoll.cli", "matplotlib.pyplot"),
    *("torch", "torch._dynamo", "sklearn", "sklearn.datasets", "lightning", "accelerate"),
}


def hand_over():
    """Returns only if the program has to run here."""
    words = sys.orig_argv[1 + (sys.orig_argv[1:2] == ["-u"]) :]
    plain = words and (words[0] in ("-m", "-c") or not words[0].startswith("-"))
    # The stand-in for CUDA has to be there before torch, and MPI starts only once.
    begun = {"cuda_stand_in", "mpi4py.MPI", "fork_server"} & sys.modules.keys()
    if plain and not begun and "PYCOLL_TEST_FORK_SERVER" in os.environ:
        spec = spec_from_file_location("fork_server", os.path.join(FOLDER, "fork_server.py"))
        spec.loader.exec_module(server := module_from_spec(spec))
        server.hand_over(PATH, ENVIRONMENT)


def has_only_imported():
    """Whether the program is still among the imports with which it begins, so that it can begin again."""
    import ast
    import traceback

    frames = [frame for frame, _ in traceback.walk_stack(None) if frame.f_globals.get("__name__") == "__main__"]
    if not frames:
        return sys.argv[0] == "-m"  # Python imports the packages above the module.
    file = frames[-1].f_code.co_filename
    if file == "<string>":
        source = sys.orig_argv[sys.orig_argv.index("-c") + 1]
    elif os.path.isfile(file):
        with open(file, "rb") as opened:
            source = opened.read()
    else:
        return False
    tree = ast.parse(source)
    done = [node for node in tree.body[bool(ast.get_docstring(tree)) :] if node.lineno <= frames[-1].f_lineno]
    return all(isinstance(node, ast.Import | ast.ImportFrom) for node in done)


class Finder:
    """Finds a large module as the other finders do, and takes what its import makes out of the collector's sight."""

    @staticmethod
    def find_spec(name, path=None, target=None):
        if name not in LARGE:
            return None
        LARGE.remove(name)
        if name in ("torch", "sklearn") and "torch" not in sys.modules and has_only_imported():
            hand_over()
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

# The machine may have a sitecustomize of its own, which this one hides.
_ours = sys.modules.pop(__name__)
sys.path[:] = [path for path in sys.path if path != FOLDER]
try:
    importlib.import_module(__name__)
except ModuleNotFoundError:
    sys.modules[__name__] = _ours

PATH = list(sys.path)
# A process that multiprocessing spawns cannot begin again, as it reads its task from a pipe first.
if "PYCOLL_TEST_IMPORTS_TORCH" in os.environ and (sys.argv[0].endswith(".py") or "--multiprocessing-fork" in sys.argv):
    hand_over()
