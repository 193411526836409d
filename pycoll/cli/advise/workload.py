"""Builds the gradient buckets for `pycoll advise` from a parameter count, a list of sizes, or a torch model."""

import importlib.machinery
import importlib.util
import os
import sys
import traceback
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import takewhile
from pathlib import Path
from types import ModuleType
from typing import Any

from ...training.gradients.bucket_size import DEFAULT_BYTES
from ..error import CommandError
from .cost import Bucket

BUCKET_BYTES = int(DEFAULT_BYTES)
SIDE = 1024  # A bare parameter count is modelled as square matrices with this many rows.


def of_parameters(count: int) -> list[Bucket]:
    """Returns full buckets for `count` parameters, and a smaller one for the rest."""
    full, rest = divmod(count, BUCKET_BYTES // 4)
    return of_bytes([BUCKET_BYTES] * full + [4 * rest] * (rest > 0), is_given=False)


def of_bytes(sizes: Sequence[float], *, is_given: bool = True) -> list[Bucket]:
    """Returns one bucket for each size in bytes."""
    return [Bucket(tuple(_matrix_shapes(max(1, int(size) // 4))), is_given=is_given) for size in sizes]


def _matrix_shapes(count: int) -> Iterator[tuple[int, ...]]:
    whole, rest = divmod(count, SIDE * SIDE)
    yield from [(SIDE, SIDE)] * whole
    if rest >= SIDE:
        yield (rest // SIDE, SIDE)
    if rest % SIDE:
        yield (rest % SIDE,)


def of_script(where: str) -> tuple[list[Bucket], str | None]:
    """Returns DistributedOptimizer's buckets for the model that script.py:function makes, and the optimizer's name.

    where: the value of --from, such as "script.py:function".

    The optimizer's name is its class name, or None if the function returns only a model.
    """
    path, _, function = where.rpartition(":")
    script = Path(os.path.expanduser(path))  # noqa: PTH111 (Path's raises for an unknown user)
    if not path or not script.is_file():
        raise CommandError(f"--from {where}: wanted script.py:function, with a script that exists")
    try:
        with _import_script(script.resolve()) as module:
            make = getattr(module, function, None)
            model = make() if callable(make) else None
    except (Exception, SystemExit) as error:
        frames = [frame for frame in traceback.extract_tb(error.__traceback__) if Path(frame.filename).is_file()]
        place = f" at {frames[-1].filename}:{frames[-1].lineno}" if frames[-1].filename != __file__ else ""
        raise CommandError(f"--from {where}: it raised {type(error).__name__}{place}: {error}") from None
    if not callable(make):
        raise CommandError(f"--from {where}: {path} has no function {function}")
    optimizer = None
    if isinstance(model, tuple) and len(model) == 2 and hasattr(model[1], "param_groups"):
        model, optimizer = model[0], type(getattr(model[1], "optimizer", model[1])).__name__
    if not hasattr(model, "named_parameters"):
        raise CommandError(f"--from {where}: {function}() returned a {type(model).__name__}, wanted a torch model")
    if not (buckets := of_parameters_of(model)):
        raise CommandError(f"--from {where}: the model has no parameter that requires a gradient")
    return buckets, optimizer


@contextmanager
def _import_script(script: Path) -> Iterator[ModuleType]:
    """Imports the script with the search path of `python script.py`, but skips its `if __name__ == "__main__":`.

    A script inside a package is imported as a part of it, so that its relative imports work.
    """
    packages = list(takewhile(lambda folder: (folder / "__init__.py").is_file(), script.parents))
    roots = [script.parent, *(package.parent for package in packages[-1:]), Path.cwd()]
    name = ".".join([*(package.name for package in reversed(packages)), "model_of_advise"])
    loader = importlib.machinery.SourceFileLoader(name, str(script))  # whatever the file's ending
    spec = importlib.util.spec_from_file_location(name, script, loader=loader)
    assert spec
    module = sys.modules[name] = importlib.util.module_from_spec(spec)  # dataclasses and pickle look it up there
    before = sys.path, sys.argv
    sys.path, sys.argv = [*map(str, roots), *sys.path], [str(script)]  # our options are not the script's
    try:
        loader.exec_module(module)
        yield module
    finally:
        sys.path, sys.argv = before


def of_parameters_of(model: Any) -> list[Bucket]:
    """Returns the buckets of a torch model, both those that a codec compresses and those that stay dense."""
    from ...codec import Cast
    from ...optim.buckets import plan
    from ...training.gradients.compression import Compression

    takes = Compression(Cast()).takes
    trained = [(name, p) for name, p in model.named_parameters() if p.requires_grad]
    return [
        Bucket(tuple(tuple(p.shape) for _, p in members), takes(members[0][1]), is_given=False)
        for members in plan(trained, BUCKET_BYTES, lambda p: (p.dtype, takes(p)))
    ]
