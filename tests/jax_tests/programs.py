"""A rank of differential.py: draws programs, runs them, and writes a digest of each result."""

import hashlib
import itertools
import json
import math
import random
import sys
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.sharding import Mesh, NamedSharding, PartitionSpec

BATCH = 16  # So many programs share a mesh, and are compiled together.
SIDE = 12  # Every group's size divides it.
DTYPES = ["float32", "float32", "float64", "bfloat16", "float16", "complex64", "complex128", "bool"]
DTYPES += [f"{sign}int{bits}" for sign in ("", "u") for bits in (8, 16, 32, 64)]
AUTOMATIC = {
    "reshard": lambda x: x,
    "transpose": lambda x: x.T,
    "roll": lambda x: jnp.roll(x, 1, 0),
    "flip": lambda x: x[::-1],
    "sum": lambda x: jnp.broadcast_to(x.sum(0, dtype=x.dtype), x.shape),
    "max": lambda x: jnp.broadcast_to(x.real.max(0), x.shape),
    "min": lambda x: jnp.broadcast_to(x.real.min(), x.shape),
    "prod": lambda x: jnp.broadcast_to(jnp.where(x.real > 0, 2, 1).astype(x.dtype).prod(0, dtype=x.dtype), x.shape),
    "matmul": lambda x: x[:, :SIDE].T @ x,
}


class Program(NamedTuple):
    description: str
    function: Callable
    x: jax.Array


def partitions(order):
    """The ways in which a mesh divides the devices into ordered groups."""
    for number in range(1, order.ndim + 1):
        for axes in itertools.permutations(range(order.ndim), number):
            groups = np.moveaxis(order, axes, range(-number, 0)).reshape(-1, math.prod(order.shape[i] for i in axes))
            yield frozenset(map(tuple, groups.tolist()))


def draw_mesh(draw, known):
    """Two meshes that share only some of their groups are a listed difference, after which no rank can go on."""
    size = jax.device_count()
    shapes = [(size,), *((n, size // n) for n in range(1, size + 1) if size % n == 0)]
    shapes += [shape for shape in shapes[1:] if 1 not in shape] * 4
    while True:
        order = np.array(draw.sample(range(size), size)).reshape(draw.choice(shapes))
        if all(new == old or not new & old for new in partitions(order) for old in known):
            known.update(partitions(order))
            return Mesh(np.array(jax.devices())[order], ("a", "b")[: order.ndim])


def draw_spec(draw, mesh):
    places = {name: draw.choice([0, 0, 1, 1, None]) for name in draw.sample(mesh.axis_names, len(mesh.axis_names))}
    return PartitionSpec(*(tuple(name for name in places if places[name] == i) or None for i in range(2)))


def draw_array(draw, dtype, rows, sharding):
    shape = (rows, SIDE * draw.choice([1, 1, 1, 2, 7, 600]))
    numbers = np.random.default_rng(draw.getrandbits(32))
    if "int" in dtype:
        x = numbers.integers(np.iinfo(dtype).min, np.iinfo(dtype).max, shape, dtype)
    else:
        real, imaginary = numbers.integers(-3, 4, (2, *shape))
        x = (real + 1j * imaginary if "complex" in dtype else real > 1 if dtype == "bool" else real).astype(dtype)
    return jax.make_array_from_callback(shape, sharding, x.__getitem__)


def draw_collective(draw, mesh, dtype, *, keeps_shape):
    axes = tuple(draw.sample(mesh.axis_names, draw.randint(1, len(mesh.axis_names))))
    size, side = math.prod(mesh.shape[name] for name in axes), draw.randrange(2)
    pairs = list(zip(draw.sample(range(size), size), draw.sample(range(size), size), strict=True))
    pairs = pairs[: draw.choice([size, draw.randint(1, size)])]
    choices = {"ppermute": lambda x: lax.ppermute(x, axes, pairs)}
    if dtype != "bool":
        choices["psum"] = lambda x: lax.psum(x, axes)
    if "complex" not in dtype:
        choices |= {"pmax": lambda x: lax.pmax(x, axes), "pmin": lambda x: lax.pmin(x, axes)}
    if not keeps_shape:
        choices["all_gather"] = lambda x: lax.all_gather(x, axes, axis=side, tiled=True)
        choices["all_to_all"] = lambda x: lax.all_to_all(x, axes, side, 1 - side, tiled=True)
    if not keeps_shape and dtype != "bool":
        choices["psum_scatter"] = lambda x: lax.psum_scatter(x, axes, scatter_dimension=side, tiled=True)
    name = draw.choice(list(choices))
    return f"{name}{axes} {pairs if name == 'ppermute' else side}", choices[name]


def draw_program(draw, mesh):
    dtype = draw.choice(DTYPES)
    if draw.random() < 0.6:
        steps = [draw_collective(draw, mesh, dtype, keeps_shape=keeps) for keeps in [True, False][draw.randrange(2) :]]
        rows = PartitionSpec(mesh.axis_names)

        def body(x):
            for _, step in steps:
                x = step(x)
            return x

        what = ", ".join(name for name, _ in steps)
        function = jax.shard_map(body, mesh=mesh, in_specs=rows, out_specs=rows, check_vma=False)
        x = draw_array(draw, dtype, SIDE * mesh.size, NamedSharding(mesh, rows))
    else:
        name, before, after = draw.choice(list(AUTOMATIC)), draw_spec(draw, mesh), draw_spec(draw, mesh)

        def function(x):
            return lax.with_sharding_constraint(AUTOMATIC[name](x), NamedSharding(mesh, after))

        what, x = f"{name} from {before} to {after}", draw_array(draw, dtype, SIDE, NamedSharding(mesh, before))
    order = np.vectorize(lambda device: device.process_index)(mesh.devices).tolist()
    return Program(f"{what} of {dtype}{list(x.shape)} on {order}", function, x)


def digest(y):
    local = np.asarray(y.addressable_data(0))
    # Adding zero removes the sign of a zero.
    return f"{local.dtype}{local.shape} {hashlib.sha256((local + np.zeros_like(local)).tobytes()).hexdigest()[:16]}"


def outcomes(programs):
    joint = jax.jit(lambda xs: [each.function(x) for each, x in zip(programs, xs, strict=True)])
    try:
        results = [digest(y) for y in joint([each.x for each in programs])]
    except Exception as error:
        results = [f"error: {error}"[:400]] * len(programs)
    return [(each.description, result) for each, result in zip(programs, results, strict=True)]


def main(count, seed, folder):
    jax.config.update("jax_enable_x64", True)
    jax.distributed.initialize()
    draw, known, results = random.Random(f"{seed} {jax.device_count()}"), set(), []
    while len(results) < count:
        mesh = draw_mesh(draw, known)
        programs = [draw_program(draw, mesh) for _ in range(min(BATCH, count - len(results)))]
        # An error would hide the results of all programs that are compiled with it.
        alone = [[each] for each in programs if each.x.dtype == np.float16]
        for batch in filter(None, [[each for each in programs if each.x.dtype != np.float16], *alone]):
            results += outcomes(batch)
    Path(folder, str(jax.process_index())).write_text(json.dumps(results))


if __name__ == "__main__":
    main(int(sys.argv[1]), int(sys.argv[2]), sys.argv[3])
