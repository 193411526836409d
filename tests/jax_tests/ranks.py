"""Programs of JAX's processes: `ranks.py NAME...` runs these functions. They import pycoll only to look at it."""

import contextlib
import io
import os
import sys
from unittest import mock

import jax
import numpy as np
from jax import lax
from jax.sharding import Mesh, NamedSharding, PartitionSpec


def on_mesh(order, body, x):
    """This process's result. Row i of x is on the device order.flat[i], and the mesh's last axis is called "i"."""
    devices = np.array(jax.devices())[np.array(order)]
    mesh = Mesh(devices, ("j", "i")[-devices.ndim :])
    rows = PartitionSpec(mesh.axis_names)
    placed = jax.make_array_from_callback(x.shape, NamedSharding(mesh, rows), x.__getitem__)
    mapped = jax.shard_map(lambda row: body(row[0])[None], mesh=mesh, in_specs=rows, out_specs=rows, check_vma=False)
    return np.asarray(jax.jit(mapped)(placed).addressable_data(0))[0]


def psum(row):
    return lax.psum(row, "i")


def operations():
    from pycoll.comm.lifetime import live

    return sum(comm.stats()["operations"] for comm in live)


def error_of(function, *arguments):
    try:
        result = function(*arguments)
    except Exception as error:
        return str(error)
    raise AssertionError(f"no error, but {result}")


def start():
    jax.distributed.initialize()
    assert (jax.process_index(), jax.process_count()) == (int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"]))
    assert "MPITRAMPOLINE_LIB" not in os.environ


def collectives():
    rank, size = jax.process_index(), jax.process_count()
    x = np.random.default_rng(0).integers(-99, 99, (size, size, 3)).astype(np.float32)
    chain = [(i, i + 1) for i in range(size - 1)]
    for body, wanted in [
        (psum, x.sum(0)),
        (lambda row: lax.pmax(row, "i"), x.max(0)),
        (lambda row: lax.all_gather(row, "i"), x),
        (lambda row: lax.psum_scatter(row, "i"), x.sum(0)[rank]),
        (lambda row: lax.all_to_all(row, "i", 0, 0), x[:, rank]),
        (lambda row: lax.ppermute(row, "i", [*chain, (size - 1, 0)]), x[rank - 1]),
        (lambda row: lax.ppermute(row, "i", chain), x[rank - 1] * bool(rank)),
    ]:
        before = operations()
        np.testing.assert_array_equal(on_mesh(range(size), body, x), wanted)
        assert operations() > before, "pycoll has not carried it"


def death():
    import pycoll

    pycoll.init().barrier()
    if jax.process_index() == 1:
        os._exit(0)
    said = error_of(on_mesh, [0, 1], psum, np.ones((2, 3), np.float32))
    assert "pycoll: " in said and "rank 1" in said, said
    print("passed", flush=True)
    os._exit(0)  # JAX's exit would wait for the process that is gone.


def refusals():
    """Splits that four ranks must refuse. Each has a communicator of its own, since a refusal ends that."""
    import pycoll
    from pycoll.jax.groups import Groups

    world = pycoll.init()
    rank = world.rank

    def refused(requests, words, timeout=100):
        groups = Groups(world.dup())
        if requests[rank]:
            groups.world.timeout = timeout
            said = groups.split(*requests[rank])
            assert words in said and "set PYCOLL_REPLACE_JAX=0" in said, said
        world.barrier()

    refused([(0, 0, 0), (0, 1, 0), (0, 1, 0), (0, 2, 0)], "not complete")
    refused([(0, 0, 0), (1, 0, 0), (1, 1, 0), (1, 2, 0)], "of one size")
    refused([None, None, (3, 1, 0), None], "not all ranks did within 0.1 s", timeout=0.1)
    # Ranks 0 and 1 want a group of their own here, which looks like a part of the group that the others want.
    pair = NamedSharding(Mesh(np.array(jax.devices()[:2]), "i"), PartitionSpec())
    held = jax.make_array_from_callback((1,), pair, np.ones(1).__getitem__) if rank < 2 else None
    refused([(0, i, 0) for i in range(4)], "a mesh of 2 devices")
    del held


def mispairing():
    """Ranks 0 and 1 have their pair already, and go on to a group of all, which the others' new pair would complete."""
    x = np.ones((4, 3), np.float32)
    assert (on_mesh([[0, 1], [2, 3]], psum, x) == 2).all()
    import pycoll

    pycoll.init().barrier()
    if jax.process_index() < 2:
        assert (on_mesh([[0, 1], [3, 2]], psum, x) == 2).all()
        said = error_of(on_mesh, [3, 2, 0, 1], psum, x)
    else:
        said = error_of(on_mesh, [[0, 1], [3, 2]], psum, x)
    assert "in another collective" in said, said
    pycoll.init().barrier()


def exception():
    if jax.process_index() == 1:
        raise KeyError("of rank 1")
    said = error_of(on_mesh, [0, 1], psum, np.ones((2, 3), np.float32))
    assert "KeyError" in said, said


def several_devices():
    """Only rank 1 has them, and both must keep Gloo."""
    jax.config.update("jax_num_cpu_devices", 1 + int(os.environ["RANK"]))
    start()
    before = operations()
    assert (on_mesh([0, 1], psum, np.ones((2, 3), np.float32)) == 2).all()
    assert operations() == before


def fallbacks():
    """One process, without `pycoll run`, asks the plugin again and again."""
    import _pycoll_startup.jax

    def stays(words, **variables):
        before = jax.config.jax_cpu_collectives_implementation
        with mock.patch.dict(os.environ, variables), contextlib.redirect_stderr(io.StringIO()) as said:
            _pycoll_startup.jax.initialize()
        (line,) = said.getvalue().splitlines()
        assert "JAX keeps its own collectives" in line and words in line, line
        assert jax.config.jax_cpu_collectives_implementation == before

    stays("has not called jax.distributed.initialize()")
    stays("wanted 0 or 1", PYCOLL_REPLACE_JAX="maybe")
    jax.distributed.initialize("127.0.0.1:5000", 1, 0, cluster_detection_method="deactivate")
    stays("the launcher has started 3", PMI_SIZE="3")
    with mock.patch.dict(_pycoll_startup.jax.started, num_processes=2):
        stays("finds no other ranks")
    stays("has 4 CPU devices", XLA_FLAGS="--xla_force_host_platform_device_count=4")
    stays("implementation to gloo", JAX_CPU_COLLECTIVES_IMPLEMENTATION="gloo")
    with mock.patch.dict(sys.modules, {"pycoll._jax": None}):
        stays("cannot load pycoll's library")
    with mock.patch("pycoll._jax.is_loaded", bool):
        stays("before Python starts")
        stays("has set MPITRAMPOLINE_LIB", MPITRAMPOLINE_LIB="libwrapper.so")
    jax.config.update("jax_cpu_collectives_implementation", "mpi")
    stays("implementation to mpi")
    assert "torch" not in sys.modules


def plaintext():
    """One process of a job on two hosts, whose backends are mocks with a device in each process."""
    from jax._src import xla_bridge

    def refusal(platforms, **variables):
        backend = mock.Mock(devices=lambda: [mock.Mock(process_index=index) for index in (0, 1)])
        with (
            mock.patch.dict(os.environ, variables),
            mock.patch.object(xla_bridge, "backends", lambda: dict.fromkeys(platforms, backend)),
            mock.patch("jax._src.distributed.global_state.initialize"),
        ):
            jax.distributed.initialize("127.0.0.1:5000", 2, 1, cluster_detection_method="deactivate")
            try:
                xla_bridge._get_backend_uncached(platforms[-1])
            except ValueError as error:
                return str(error)
        return ""

    assert "Gloo would carry" in (said := refusal(["cpu"])) and "PYCOLL_REPLACE_JAX=0" in said, said
    assert "NCCL would carry" in (said := refusal(["cpu", "cuda"])) and "--keep-nccl" in said, said
    for name, value in ("PYCOLL_KEEP_NCCL", "1"), ("PYCOLL_REPLACE_JAX", "0"), ("LOCAL_WORLD_SIZE", "2"):
        assert not refusal(["cpu", "cuda"], **{name: value})


def places():
    from pycoll.jax.places import completed

    launched = dict(RANK="1", WORLD_SIZE="2", MASTER_ADDR="::1", MASTER_PORT="5001", JAX_COORDINATOR_PORT="5002")
    with mock.patch.dict(os.environ, launched):
        ours = completed({"process_id": 0, "num_processes": None})
        assert (ours["coordinator_address"], ours["num_processes"], ours["process_id"]) == ("[::1]:5002", 2, 0)
        assert ours["cluster_detection_method"] == "deactivate"
        assert completed({"coordinator_address": "localhost:7"})["coordinator_address"] == "localhost:7"
        for given in ({"num_processes": 3}, {"cluster_detection_method": "slurm"}):
            assert completed(given) == given


def data_parallel():
    """Prints the weights that keras.distribution ends with."""
    import keras

    keras.utils.set_random_seed(0)
    keras.distribution.set_distribution(keras.distribution.DataParallel(auto_shard_dataset=False))
    layers = [keras.layers.Dense(4, "tanh"), keras.layers.BatchNormalization(), keras.layers.Dense(1)]
    model = keras.Sequential([keras.Input((3,)), *layers])
    model.compile(keras.optimizers.SGD(0.1), "mse")
    x = np.random.default_rng(jax.process_index()).normal(size=(32, 3)).astype(np.float32)
    before = operations()
    model.fit(x, x.sum(1), batch_size=8, epochs=2, shuffle=False, verbose=0)
    assert (operations() > before) == ("PYCOLL_REPLACE_JAX" in os.environ)
    print("weights", *np.concatenate([each.ravel() for each in model.get_weights()]))


if __name__ == "__main__":
    for name in sys.argv[1:]:
        globals()[name]()
    print("passed", flush=True)
