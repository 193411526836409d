"""What torch imports at its start, by an entry point: names pycoll's backend, and imports pycoll when it is used.

It lies outside pycoll, so that `import torch` is neither slower nor more fragile where pycoll is installed.
"""

from __future__ import annotations

import functools
import importlib
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

from .state import imports_lazily


@contextmanager
def _lazily() -> Iterator[None]:
    token = imports_lazily.set(True)
    try:
        yield
    finally:
        imports_lazily.reset(token)


class _Plugins(dict[str, Any]):
    """torch's table of third-party backends. torch gives a "cpu:gloo" group its default backend only while keys() is
    empty, so pycoll's entry must not show there."""

    def keys(self) -> Any:
        return {name: None for name in self if name != "PYCOLL"}.keys()


def register() -> None:
    """Registers the "pycoll" backend and the "mpi://" rendezvous with torch.distributed, and applies
    PYCOLL_REPLACE_GLOO, PYCOLL_CODEC and PYCOLL_DDP_CODEC. Idempotent."""
    import torch.distributed as dist

    if not dist.is_available():
        return
    if "PYCOLL" not in dist.Backend._plugins:
        dist.Backend._plugins = _Plugins(dist.Backend._plugins)
        dist.Backend.register_backend("pycoll", _create, extended_api=True, devices=["cpu", "cuda"])
        with suppress(RuntimeError):  # Another package has the scheme.
            dist.register_rendezvous_handler("mpi", _meet_by_mpi)
    if os.environ.get("PYCOLL_REPLACE_GLOO", "").strip() not in ("", "0"):
        _replace_gloo()
    if _codec_variables():
        _compress()


@functools.cache
@_lazily()
def _replace_gloo() -> None:
    try:
        importlib.import_module("pycoll.runtime.torch_internals.replace_gloo").install(_load_backend)
    except Exception as error:  # It would make `import torch` fail.
        sys.stderr.write(f"pycoll: PYCOLL_REPLACE_GLOO is set, but all process groups stay on Gloo: {error}\n")


def _codec_variables() -> list[str]:
    return [name for name in ("PYCOLL_DDP_CODEC", "PYCOLL_CODEC") if os.environ.get(name, "").strip()]


@functools.cache
@_lazily()
def _compress() -> None:
    """If both variables name a codec, DistributedDataParallel follows its own."""

    @functools.cache
    def load(module: str) -> Any:
        _load_backend()
        return importlib.import_module(f"pycoll.torch.{module}")

    try:
        from pycoll.runtime.environment.settings import CODEC, imposed_codecs
        from pycoll.runtime.torch_internals import codec_option, ddp_codec, fsdp_codec

        options = [codec_option.Option(*each) for each in imposed_codecs().items()]
        if not options:
            return
        watch = codec_option.UseWatch(options[-1])
        ddp_codec.install(options[0], functools.partial(load, "ddp.default_hook"), watch)
        if options[-1].variable == CODEC:
            fsdp_codec.install(functools.partial(load, "fsdp.default_fsdp"), options[-1], watch)
    except Exception as error:  # It would make `import torch` fail.
        sys.stderr.write(f"pycoll: {_codec_variables()[0]} is set, but gradients stay uncompressed: {error}\n")


def _create(options: Any, backend_options: Any = None) -> Any:
    return _load_backend().create(options, backend_options)


@_lazily()
def _load_backend() -> Any:
    from pycoll.base.torch_versions import BACKEND, check_torch

    check_torch(BACKEND)  # It comes first, since an older torch may lack what the backend's modules import.
    from pycoll.torch import backend

    return backend


@_lazily()
def _meet_by_mpi(url: str, **settings: Any) -> Iterator[Any]:
    from pycoll.torch import rendezvous

    return rendezvous.meet_by_mpi(url, **settings)
