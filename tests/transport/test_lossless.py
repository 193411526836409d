"""Lossless compression between hosts: the same bits, fewer bytes, and only where it is wanted."""

import sys
from functools import partial
from pathlib import Path

import ml_dtypes
import numpy as np
import pytest
from support.federations import NAMES, Deployment, Waves, identities, simulated
from support.launch import available, run_ranks
from support.namespaces import Hosts, missing
from support.secure_jobs import SECRET, ends, forks, well
from support.waiting import DEADLINE
from workers.federated_ranks import Sines

import pycoll
from pycoll import federated
from pycoll.cli.top import terminal, view
from pycoll.runtime.environment.settings import Settings

WORKER = Path(__file__).with_name("lossless_calls.py")
SECURE = {"SECURE": 1, "SECRET": SECRET}
PLAIN = {"SECURE": 0}
needs_hosts = pytest.mark.skipif(bool(missing()), reason=missing() or "hosts can be made")
needs_mpi = pytest.mark.skipif(not available("mpi"), reason="no mpirun here")


@pytest.mark.slow
@pytest.mark.parametrize("transport", ["tcp", pytest.param("mpi", marks=[pytest.mark.mpi, needs_mpi])])
def test_results_have_the_same_bits(transport):
    launcher = "mpi" if transport == "mpi" else "shm"
    run = run_ranks(WORKER, 3, launcher, [transport], timeout=180, env={"PYCOLL_LOSSLESS": "on"})
    assert run.ok, run


def interface_bytes():
    return int(Path("/proc/self/net/dev").read_text().partition("eth0:")[2].split()[8])


def is_compressed(comm):
    """Sums 6 MB of small integers, and compares the statistics with what the interface has sent."""
    x = np.random.default_rng(0).integers(100, size=100_000).astype(np.float32)
    before, saved = interface_bytes(), comm.stats()["saved_bytes"]
    for _ in range(15):
        assert np.array_equal(comm.allreduce(x.copy()), 2 * x)
    comm.barrier()
    saved = comm.stats()["saved_bytes"] - saved
    assert (interface_bytes() - before < 15 * x.nbytes) == (saved > 0)
    return saved > 0


def on_slow_link(settings, body, delay=""):
    with Hosts(2, "100mbit", delay) as hosts, forks(settings, body, hosts, [0, 1]) as ranks:
        well(ranks.wait(DEADLINE))


@pytest.mark.sweep
@needs_hosts
@pytest.mark.parametrize(("off", "delay"), [("0", ""), ("off", "3ms")], ids=["near", "far"])
def test_each_sender_follows_its_setting_and_shows_the_saving(off, delay):
    def body(rank):
        comm = pycoll.init()
        assert is_compressed(comm) == (rank == 0)
        report = comm._journal.report()
        assert ("% saved" in terminal._cells(view._row(report, report, None))["bandwidth"]) == (rank == 0)

    on_slow_link([PLAIN, PLAIN | {"LOSSLESS": off}], body, delay)


def embedding_gradient(dtype, zeros):
    """This share of its rows is zero. Rows differ in scale, as those of frequent and rare words do."""
    rng = np.random.default_rng(0)
    rows = rng.normal(size=(1024, 300)) * 10 ** rng.uniform(-1, 1, (1024, 1))
    return np.where(rng.random((1024, 1)) < zeros, 0, rows).astype(dtype)


def bytes_sent(comm, call, x):
    """What the transport hands to TLS, apart from the headers of frames."""
    before = comm.stats()
    call(x)
    after = comm.stats()
    return after["wire_bytes"] - before["wire_bytes"] - (after["saved_bytes"] - before["saved_bytes"])


SLOW = SECURE | {"LINK": "100Mbit/s,0ms"}


@pytest.mark.parametrize("size", [2, 3])
def test_encrypted_lengths_do_not_show_zeros(size):
    def body(rank):
        comm = pycoll.init()

        def summed(x, **options):
            result = comm.allreduce(x * (rank == 0), **options)
            assert np.array_equal(result.result() if "wait" in options else result, x)

        def gathered(x):
            assert comm.allgather(x).tobytes() == size * x.tobytes()

        def passed_on(x):
            sent = comm.send(x, (rank + 1) % size, wait=False)
            comm.recv(np.empty_like(x), (rank - 1) % size)
            sent.wait()

        exact = [summed, gathered, partial(summed, wait=False)]
        exact += [partial(summed, algo=algo) for algo in ("ring", "tree")]
        others = [passed_on, lambda x: comm.broadcast_object(x.tobytes())]
        codecs = [partial(comm.allreduce, codec=codec) for codec in ("int8", "int4", "elias:2")]
        for dtype, calls in {
            np.float32: exact + others + codecs,
            ml_dtypes.bfloat16: exact,
            np.float16: exact[:1],
            np.int32: exact[:1],
        }.items():
            for call in calls:
                saved = comm.stats()["saved_bytes"]
                sent = {bytes_sent(comm, call, embedding_gradient(dtype, zeros)) for zeros in (0, 0.5, 0.99, 1)}
                share = (comm.stats()["saved_bytes"] - saved) / 4 / max(*sent, 1)
                assert len(sent) == 1, (dtype, call, sent)
                is_padded = call in exact and dtype in (np.float32, ml_dtypes.bfloat16)
                assert share > 0.11 if is_padded else share == 0, (dtype, call, share)

    well(ends([SLOW] * size, body))


def test_values_that_do_not_fit_end_the_padding():
    def body(rank):
        comm = pycoll.init()
        noise = np.random.default_rng(0).integers(1 << 32, size=100_000, dtype=np.uint32).view(np.float32)
        assert comm.allgather(noise).tobytes() == 2 * noise.tobytes()
        comm.allgather(np.zeros_like(noise))
        assert comm.stats()["saved_bytes"] == 0

    well(ends([SLOW] * 2, body))


def test_only_on_lets_encrypted_lengths_vary():
    def body(rank):
        comm, zeros = pycoll.init(), np.zeros(100_000, np.float32)
        assert (bytes_sent(comm, comm.allgather, zeros) < zeros.nbytes / 2) == (rank == 0)

    well(ends([SLOW | {"LOSSLESS": "on"}, SLOW | {"LOSSLESS": "auto"}], body))


@needs_hosts
def test_an_encrypted_slow_link_carries_zeros_padded_too():
    """Retransmissions can only add to an interface's count."""

    def body(rank):
        comm, sent = pycoll.init(), []
        for zeros in (0, 0.9, 1):
            x, before = embedding_gradient(ml_dtypes.bfloat16, zeros), interface_bytes()
            comm.allgather(x)
            comm.barrier()
            sent.append((interface_bytes() - before) / x.nbytes)
        assert min(sent) > 0.77 and comm.stats()["saved_bytes"] > 3 * 0.2 * x.nbytes, sent

    on_slow_link([{}, {}], body)


@needs_hosts
def test_a_federation_compresses_only_if_asked():
    def body(rank):
        comm = pycoll.init()
        federated.Federation(Sines(), comm=comm)
        assert is_compressed(comm) == is_compressed(comm.dup()) == (rank == 0)

    on_slow_link([PLAIN | {"LOSSLESS": "auto"}, PLAIN], body)


@needs_hosts
@needs_mpi
@pytest.mark.mpi
def test_mpi_compresses_on_a_slow_link():
    """The array is so short that all of it travels with the call's header."""
    program = (
        "import numpy, pycoll; comm = pycoll.init(); assert (comm.allreduce(numpy.ones(7000)) == 2).all(); "
        "assert comm.transport == 'mpi' and comm.stats()['saved_bytes'] > 0"
    )
    with Hosts(2, "100mbit") as hosts:
        result = hosts.run(hosts.ranks(Path(sys.prefix), 1, [sys.executable, "-c", program]), 120)
    assert result.returncode == 0, result


def test_an_unknown_mode_is_refused(monkeypatch, tmp_path):
    monkeypatch.setenv("PYCOLL_LOSSLESS", "zstd")
    refusal = Settings.from_environment().refusal
    assert "PYCOLL_LOSSLESS" in refusal and "zstd" in refusal and "auto" in refusal
    with pytest.raises(pycoll.InvalidArgument, match="PYCOLL_LOSSLESS"):
        federated.Federation(Sines(), deployment=federated.Party("127.0.0.1:1", tmp_path))


@pytest.mark.parametrize("mode", ["", "on"])
def test_a_deployment_compresses_only_if_asked(tmp_path, monkeypatch, mode):
    class Large(Waves):
        count = 300_001

    monkeypatch.setenv("PYCOLL_LOSSLESS", mode)
    with Deployment(identities(tmp_path), tmp_path, rounds=1, clients=Large) as deployment:
        deployment.serve()
        deployment.join(*NAMES)
        end = deployment.finish(*NAMES)
    assert np.array_equal(end.parameters, simulated(federated.Method(), 1, Large)[1])
    assert (end.reports[0].received < len(NAMES) * end.parameters.nbytes) == bool(mode)
