"""The entry point that `import torch` loads. It registers pycoll's backend, but imports pycoll only on first use.

It lies outside pycoll, so that `import torch` is neither slower nor more fragile where pycoll is installed.
"""

import functools
import importlib
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

from .state import gloo_replaced_by, imports_lazily, keeps_gloo, takes_local_steps

_is_encrypted = False  # whether pycoll.init() has made a world that uses TLS


@contextmanager
def _lazy_imports() -> Iterator[None]:
    token = imports_lazily.set(True)
    try:
        yield
    finally:
        imports_lazily.reset(token)


class _Plugins(dict[str, Any]):
    """A replacement for torch's table of third-party backends, whose keys() hides pycoll's entry.

    torch sets the default backend of a "cpu:gloo" group only if keys() is empty, and installing pycoll must not change
    that.
    """

    def keys(self) -> Any:
        return {name: None for name in self if name != "PYCOLL"}.keys()


def register() -> None:
    """Registers the "pycoll" backend and the "mpi://" rendezvous with torch.distributed. Idempotent.

    It also replaces Gloo and NCCL if the environment asks for that, and applies PYCOLL_CODEC and PYCOLL_SYNC_EVERY.
    """
    import torch.distributed as dist

    if not dist.is_available():
        return
    if "PYCOLL" not in dist.Backend._plugins:
        dist.Backend._plugins = _Plugins(dist.Backend._plugins)
        dist.Backend.register_backend("pycoll", _create, extended_api=True, devices=["cpu", "cuda"])
        with suppress(RuntimeError):  # Another package has the scheme.
            dist.register_rendezvous_handler("mpi", _mpi_rendezvous)
    if gloo_replaced_by():
        replace_backends()
    if _is_encrypted:
        _warn_of_plaintext_gloo()
    if os.environ.get("PYCOLL_CODEC", "").strip():
        _apply_codec_variable()
    if takes_local_steps():
        _apply_local_steps()
    if os.environ.get("PYCOLL_DDP_CODEC", "").strip():
        _refuse_ddp("PYCOLL_DDP_CODEC")


@functools.cache
def replace_backends() -> None:
    """Patches torch, so that pycoll takes the place of Gloo and NCCL whenever gloo_replaced_by() is not empty."""
    import torch.distributed as dist

    if dist.is_available():
        from .replace_backends import install

        install(_load_backend)


def secure_backends() -> None:
    """Replaces Gloo and NCCL in a job whose secure mode was turned on only after `import torch`.

    Raises InvalidArgument if one of their process groups exists already.
    """
    dist = sys.modules.get("torch.distributed")
    if dist and dist.is_available() and not replace_backends.cache_info().currsize:
        from .plaintext import refuse_earlier_groups

        refuse_earlier_groups()
        replace_backends()


def note_encryption() -> None:
    """Records that pycoll's traffic is encrypted, so that Gloo's groups warn that theirs is not.

    There is no warning if Gloo is replaced, or if the user has asked to keep it.
    """
    global _is_encrypted
    _is_encrypted = not (gloo_replaced_by() or keeps_gloo())
    if _is_encrypted and (dist := sys.modules.get("torch.distributed")) and dist.is_available():
        _warn_of_plaintext_gloo()


@functools.cache
def _warn_of_plaintext_gloo() -> None:
    from .plaintext import report_groups

    report_groups()


@functools.cache
def _load(module: str) -> Any:
    _load_backend()
    return importlib.import_module(f"pycoll.{module}")


@functools.cache
@_lazy_imports()
def _apply_codec_variable() -> None:
    try:
        from pycoll.runtime.environment.settings import imposed_codec
        from pycoll.runtime.torch_internals import codec_option, ddp_codec, fsdp_codec

        if codec := imposed_codec():
            option = codec_option.Option(codec)
            watch = codec_option.UseWatch(option)
            ddp_codec.install(option, functools.partial(_load, "torch.ddp.default_hook"), watch)
            fsdp_codec.install(functools.partial(_load, "torch.fsdp.default_fsdp"), option, watch)
    except Exception as error:  # It would make `import torch` fail.
        sys.stderr.write(f"pycoll: PYCOLL_CODEC is set, but gradients stay uncompressed: {error}\n")


@functools.cache
@_lazy_imports()
def _apply_local_steps() -> None:
    try:
        from pycoll.runtime.torch_internals import ddp_local_steps

        load_job, load_hook = (functools.partial(_load, name) for name in ("local_steps.job", "torch.ddp.default_hook"))
        ddp_local_steps.install(load_job, load_hook)
    except Exception as error:  # It would make `import torch` fail.
        sys.stderr.write(f"pycoll: PYCOLL_SYNC_EVERY is set, but gradients are averaged in every step: {error}\n")


@functools.cache
def _refuse_ddp(setting: str) -> None:
    """Makes DistributedDataParallel raise InvalidArgument while the obsolete environment variable `setting` is on.

    A script may never call pycoll, so no other code would report the variable.
    """
    from torch.nn.parallel import DistributedDataParallel

    def checked(method: Callable[..., None]) -> Callable[..., None]:
        @functools.wraps(method)
        def call(*args: Any, **kwargs: Any) -> None:
            with _lazy_imports():
                from pycoll.errors import InvalidArgument
                from pycoll.runtime.environment.settings import refusal_of

            if refusal := refusal_of(setting):
                raise InvalidArgument(f"DistributedDataParallel: {refusal}")
            method(*args, **kwargs)

        return call

    for name in "__init__", "__setstate__":
        setattr(DistributedDataParallel, name, checked(getattr(DistributedDataParallel, name)))


def _create(options: Any, backend_options: Any = None) -> Any:
    return _load_backend().create(options, backend_options)


@_lazy_imports()
def _load_backend() -> Any:
    from pycoll.torch import backend

    return backend


@_lazy_imports()
def _mpi_rendezvous(url: str, **settings: Any) -> Iterator[Any]:
    from pycoll.torch import rendezvous

    return rendezvous.meet_by_mpi(url, **settings)
