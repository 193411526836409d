"""Start-up hooks that activate pycoll in a JAX program that does not import it. See docs/reference/keras.md.

Wherever pycoll may replace JAX's collectives, pycoll_jax.pth calls watch() when Python starts. JAX calls initialize()
through an entry point. Both functions import pycoll only once it is needed.
"""

import os
import sys

from .import_hook import find_and_then
from .state import at_exit, forbids_plaintext, jax_option, started, unbind, wants_encryption

TYPE_CHECKING = False  # To import typing would delay the start of every rank.
if TYPE_CHECKING:
    from typing import Any

_why_gloo_stays = "JAX has not called pycoll's plugin"


def watch() -> None:
    if _Finder not in sys.meta_path:
        sys.meta_path.insert(0, _Finder)


def initialize() -> None:
    """Replaces JAX's collectives on CPUs, if the job calls for it. JAX calls this just before it makes its backends."""
    global _why_gloo_stays
    if jax_option() or (_must_encrypt() and sys.modules["jax"].distributed.is_initialized()):
        try:
            from pycoll.jax.replace import replace_gloo

            _why_gloo_stays = replace_gloo()
        except Exception as error:
            _why_gloo_stays = str(error)
            report(f"is set, but JAX keeps its own collectives: {error}")


def report(words: str) -> None:
    """Tells a user who has set PYCOLL_REPLACE_JAX what it has done."""
    if jax_option():
        sys.stderr.write(f"pycoll: PYCOLL_REPLACE_JAX {words}\n")


def _must_encrypt() -> bool:
    return jax_option() is not False and forbids_plaintext()


def _is_replacement_enabled() -> bool:
    return jax_option() or _must_encrypt()


class _Finder:
    """An import hook that runs a callback after `jaxlib` or `jax.distributed` has been imported."""

    library = ""  # The path that this process has put into MPITRAMPOLINE_LIB.

    @classmethod
    def find_spec(cls, name: str, path: Any = None, target: Any = None) -> Any:
        if name not in ("jaxlib", "jax.distributed"):
            return None
        callback = cls.offer_library if name == "jaxlib" else cls.wrap_initialize
        return find_and_then(callback, cls, name, path, target)

    @classmethod
    def offer_library(cls, _jaxlib: Any) -> None:
        """Points MPITRAMPOLINE_LIB at pycoll's library, just before jaxlib's compiled code reads that variable."""
        if _is_replacement_enabled() and "MPITRAMPOLINE_LIB" not in os.environ:
            try:
                # Python loads it first: the trampoline would bind its symbols in another order, or exit on an error.
                cls.library = __import__("pycoll._jax")._jax.__file__
            except Exception:  # initialize() reports it.
                return
            os.environ["MPITRAMPOLINE_LIB"] = cls.library

    @classmethod
    def wrap_initialize(cls, distributed: Any) -> None:
        import atexit
        import functools
        import inspect

        if os.environ.get("MPITRAMPOLINE_LIB") == cls.library:  # Child processes may use a real MPI.
            del os.environ["MPITRAMPOLINE_LIB"]
        original = distributed.initialize
        atexit.register(lambda: [each() for each in at_exit])

        @functools.wraps(original)
        def initialize_with_defaults(*arguments: Any, **keywords: Any) -> None:
            given = inspect.signature(original).bind(*arguments, **keywords).arguments
            if "PYCOLL_RUN_RANK" in os.environ and None in map(given.get, PLACES):
                from pycoll.jax.places import completed

                given = completed(given)
            if not _is_replacement_enabled():
                unbind()
                if given.get("process_id") == 0 and wants_encryption():
                    sys.stderr.write("pycoll: JAX's own collectives are not encrypted; on CPUs, --replace-jax's are\n")
            if _must_encrypt():
                from pycoll.jax.plaintext import check_backends

                check_backends(lambda: _why_gloo_stays)
            original(**given)
            started.update(given)

        distributed.initialize = initialize_with_defaults


PLACES = ("coordinator_address", "num_processes", "process_id")
