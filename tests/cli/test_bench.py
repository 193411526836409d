"""`pycoll bench`: its options, its checks of results, and the tables that users of nccl-tests and OSU read."""

import json
import re
import socket
import sys
from dataclasses import replace

import cuda_stand_in
import numpy as np
import pytest
from support.commands import run
from support.devices import has_cuda_torch, on_device, why_none
from support.launch import run_forked, run_ranks

from pycoll.cli import main
from pycoll.cli.bench import harness, options
from pycoll.cli.bench.collectives import COLLECTIVES
from pycoll.cli.bench.timing import Timer

BRIEF = "--iterations 1 --rounds 1 --warmup 0"
WITH_DATA = [name for name in COLLECTIVES if name != "barrier"]
ROOTED = ("broadcast", "reduce", "gather", "scatter")
# As all_reduce_perf prints them.
NCCL_TESTS_HEAD = [
    "#                                                              out-of-place                       in-place          ",  # noqa: E501
    "#       size         count      type   redop    root     time   algbw   busbw #wrong     time   algbw   busbw #wrong",  # noqa: E501
    "#        (B)    (elements)                               (us)  (GB/s)  (GB/s)            (us)  (GB/s)  (GB/s)       ",  # noqa: E501
]


@pytest.fixture
def bench(tmp_path, monkeypatch):
    """Runs the command on forked ranks that must exit with `code`, and returns the output and the JSON document."""
    monkeypatch.setattr("pycoll.cli.bench.bench.is_launched", lambda: True)

    def run_bench(words, ranks=2, code=0):
        file = tmp_path / "bench.json"

        def body(comm):
            assert main(["bench", *f"{words} {BRIEF} --json {file}".split()]) == code

        outcomes = run_forked(ranks, body)
        assert [each.code for each in outcomes] == [0] * ranks, [each.output for each in outcomes]
        assert not any(each.output for each in outcomes[1:])
        return outcomes[0].output, json.loads(file.read_text()) if code < 2 else None

    return run_bench


@pytest.fixture
def fixed_time(monkeypatch):
    """Every call seems to take 128 microseconds."""
    monkeypatch.setattr(Timer, "_time_batches", lambda self, samples, batch: np.full(samples, 128e3 * batch))


def rows_of(output):
    return [line.split() for line in output.splitlines() if not line.startswith(("#", "pycoll bench:"))]


def program_of(tmp_path, commands, prelude=""):
    """A program that runs the commands, each of which writes a JSON file with its number as the name."""
    lines = [f"{words} {BRIEF} --json {tmp_path}/new/{number}" for number, words in enumerate(commands)]
    program = tmp_path / "program.py"
    program.write_text(
        f"{prelude}\nfrom pycoll.cli import main\nfor line in {lines}:\n    assert not main(['bench', *line.split()])"
    )
    return program


def results_of(tmp_path, commands):
    files = (tmp_path / "new" / str(number) for number in range(len(commands)))
    return [result for file in files for result in json.loads(file.read_text())["results"]]


def test_the_default_table_keeps_its_columns_and_ends_with_a_row(bench):
    output, document = bench("allreduce --sizes 8,1K")
    assert re.search(r"size +count +type +redop +time +algbw +busbw +#wrong +p50 +p99 +wire +error\n", output)
    assert output.splitlines()[-1].split()[:4] == ["1024", "256", "float32", "sum"]
    assert f"# hosts {socket.gethostname()} (2 ranks); " in output
    assert [each["placement"] for each in document["results"]] == ["in-place"] * 2


@pytest.mark.parametrize(
    ("words", "sizes"),
    [
        ("allreduce -b 1k -e 64KB -f 8", [1024, 8192, 65536]),
        ("allreduce -b 1G -e 1g", [1 << 30]),
        ("allreduce -b 0.5M -e 3M", [1 << 19, 1 << 20, 1 << 21]),
        ("allreduce -e 4", [4]),
        ("allreduce -b 128M", [128 << 20]),
        ("allreduce", [8 << i for i in range(24)]),
        ("bandwidth", [8 << i for i in range(20)]),
    ],
)
def test_sizes(words, sizes, monkeypatch):
    monkeypatch.setattr("pycoll.cli.bench.bench.main", lambda args: options.complete(args) or args.sizes)
    assert main(["bench", *words.split()]) == sizes


@pytest.mark.parametrize(
    ("words", "sentence"),
    [
        ("allreduce --op xor", "xor"),
        ("allreduce --rounds 0", "--rounds 0"),
        ("allreduce --json /proc/none/x", "/proc/none/x"),
        ("allreduce --plot x.doc", "x.doc"),
        ("allreduce --seconds inf", "inf"),
        ("allreduce -b 8 --sizes 8", "got both"),
        ("allreduce -b 2K -e 1K", "got -b 2048 and -e 1024"),
        ("allreduce -b 0", "got -b 0"),
        ("allreduce -f 1", "at least 2"),
        ("allreduce --root 0", "got allreduce"),
        ("reduce -n 3 --root 3", "from 0 to 2"),
        ("alltoall --placement in-place", "only out-of-place"),
        ("allreduce --format nccl-tests --placement in-place", "both placements"),
        ("barrier --format nccl-tests", "got barrier"),
        ("allreduce --format osu", "got allreduce"),
        ("latency -n 3", "exactly 2 ranks, got 3"),
        ("latency --window 2", "got latency"),
        ("bandwidth --window 0", "at least 1"),
        ("bandwidth --algo ring", "no choice"),
        ("broadcast --codec int8", "got broadcast"),
        ("allreduce --codec int9", "int9"),
        ("allreduce --codec int8 --dtype int32", "got --dtype int32"),
        ("allreduce --codec int8 --op max", "got --op max"),
        ("allreduce --codec powersgd:4", "needs matrices"),
        ("all_reduce_perf -d f8e4m3", "f8e4m3"),
        ("all_reduce_perf -N 0", "--run_cycles 0"),
        ("all_reduce_perf -b 8 -e 1G -i 1", "wanted 1 to 100,000"),
        ("hypercube_perf", "hypercube"),
    ],
)
def test_refuses_before_it_measures(words, sentence, capsys):
    with pytest.raises(SystemExit, match=r"^2$"):
        sys.exit(main(["bench", *words.split()]))
    assert sentence in capsys.readouterr().err


@pytest.mark.parametrize(
    ("words", "start", "factor"),
    [
        ("allreduce", "      384000         96000     float     sum      -1", 4 / 3),
        ("reduce_scatter --dtype float64", "      384000         16000    double     sum      -1", 2 / 3),
        ("broadcast -r 2 --dtype float16", "      384000        192000      half    none       2", 1),
        ("alltoall --dtype int8", "      384000        128000      int8    none      -1", 2 / 3),
    ],
)
@pytest.mark.usefixtures("fixed_time")
def test_the_table_of_nccl_tests(bench, words, start, factor):
    lines = bench(f"{words} -b 128000 -e 384000 -f 3 --format nccl-tests", ranks=3)[0].splitlines()
    half = f"    128.0    3.00    {3 * factor:.2f}"
    assert lines[4].startswith("# nThread 1 nGpus 0 minBytes 128000 maxBytes 384000 step: 3(factor) warmup iters: 0 ")
    assert lines[-8:-5] == NCCL_TESTS_HEAD
    assert lines[-4] == f"{start}{half}      0{half}{'N/A' if 'alltoall' in words else 0:>7}"
    assert lines[-3] == "# Out of bounds values : 0 OK" and lines[-1] == "#"
    average = re.fullmatch(r"# Avg bus bandwidth    : ([\d.]+) ", lines[-2])
    assert float(average[1]) == pytest.approx(2 * factor, rel=1e-4)  # The smaller size is rounded to whole chunks.
    assert [line.split()[2] for line in lines if line.startswith("#  Rank")] == ["0", "1", "2"]


@pytest.mark.usefixtures("fixed_time")
def test_latency_is_one_way_and_bandwidth_counts_the_window(bench):
    assert rows_of(bench("latency --sizes 1K")[0]) == [["1024", "64.00", "Pass"]]
    output, document = bench("bandwidth --sizes 1K")
    assert rows_of(output) == [["1024", "512.00", "Pass"]] and "Bandwidth (MB/s)" in output
    assert [(each["checked"], each["wire_bytes"] // (64 * 1024)) for each in document["results"]] == [(64 * 256, 1)]
    assert rows_of(bench("bandwidth --sizes 1K --window 2 --no-check")[0]) == [["1024", "16.00", "-"]]


@pytest.mark.parametrize("name", [name for name in WITH_DATA if name not in ("alltoall", "sendrecv")])
def test_only_in_place_shares_memory(bench, name, monkeypatch):
    def declare(case, send, recv):
        if case.is_root:
            assert (recv is None or np.shares_memory(send, recv)) == (case.placement == "in-place")
        return COLLECTIVES[name].pycoll(case, send, recv)

    monkeypatch.setitem(options.BENCHMARKS, name, replace(COLLECTIVES[name], pycoll=declare))
    output, _ = bench(f"{name} -b 1K -e 1K --placement both --symmetric {'--root 1' * (name in ROOTED)}")
    assert [row[-1] for row in rows_of(output)] == ["out-of-place", "in-place"] and "# Avg bus bandwidth" in output


@pytest.mark.parametrize(
    ("words", "verdict"),
    [
        ("allgather --format nccl-tests", r"# Out of bounds values : [1-9]\d* FAILED"),
        ("allreduce --codec topk:0.1", "see the column #wrong"),
        ("latency", "Fail"),
        ("bandwidth", "Fail"),
    ],
)
def test_a_wrong_input_is_found(bench, words, verdict, monkeypatch):
    def declare(case, send, recv):
        call = right.pycoll(case, send, recv)

        def damage_and_call(**keywords):
            if case.rank == 0:
                send[-1] += 0.01
            call(**keywords)

        return damage_and_call

    right = options.BENCHMARKS[words.split()[0]]
    monkeypatch.setitem(options.BENCHMARKS, right.name, replace(right, pycoll=declare))
    assert re.search(verdict, bench(f"{words} --sizes 1K", code=1)[0])


@pytest.mark.parametrize(
    ("words", "least", "most"),
    [
        # Rounding uniform values to steps of 1/127 gives a relative error of 1/254 for each encoding.
        ("allgather --codec int8", 0.9 / 254, 1.1 / 254),
        ("reduce_scatter --codec int8 --op avg", 0.5 / 254, 1.1 / 254),
        ("allreduce --codec int8 --dtype float16", 0.9 / 254, 4 / 254),
        ("allreduce --codec randomk:0.25", 0.8, 0.9),  # The root of the share that is not sent is 0.87.
        ("allreduce --codec topk:0.01+int8", 0.9, 1),
    ],
)
def test_a_codec_has_its_error_beside_the_time(bench, words, least, most):
    output, document = bench(f"{words} --sizes 96K --placement both", ranks=3)
    assert re.search(r" time +relerr ", output)
    for row, result in zip(rows_of(output), document["results"], strict=True):
        assert least < result["relative_error"] < most and row[5] == f"{result['relative_error']:.1e}"
        assert result["wrong"] == 0 and result["checked"] >= result["count"] > result["wire_bytes"] / 2.5


def test_a_codec_in_place_is_timed_on_the_input(bench, monkeypatch):
    def timer(comm, call, synchronize):
        def call_and_check():
            call()
            assert np.abs(call.args[0]).max() < 100

        return Timer(comm, call_and_check, synchronize)

    monkeypatch.setattr(harness, "Timer", timer)
    monkeypatch.setitem(globals(), "BRIEF", "--iterations 200 --rounds 1 --warmup 20")
    bench("allreduce --sizes 1K --codec int8 --placement in-place --no-check")


def test_says_that_a_launcher_overrides_the_ranks(bench):
    assert "-n 20 is ignored, since the launcher started 2 ranks" in bench("barrier -n 20")[0]
    assert "ignored" not in bench("barrier -n 2")[0]


@pytest.mark.slow
def test_every_collective_and_its_peer(tmp_path):
    commands = [f"{name} --sizes 12,3K --placement both {'--root 2' * (name in ROOTED)}" for name in WITH_DATA]
    others = [f"{name} --sizes 3K --symmetric --dtype int8 --op avg" for name in COLLECTIVES]
    done = run("-n", "3", sys.executable, str(program_of(tmp_path, commands + others)), timeout=200)
    assert done.returncode == 0 and re.search(r"^# hosts .* \(3 ranks\); .*MPI.* \S", done.stdout, re.MULTILINE), done
    results = results_of(tmp_path, commands)
    assert len(results) == 2 * (2 * len(commands) - 2) and {each["bytes"] for each in results} == {12, 3072}
    assert all(each["wrong"] == each["peer"]["wrong"] == 0 and each["checked"] >= each["count"] for each in results)


@pytest.mark.mpi
def test_messages_over_mpi_and_a_peer_that_cannot_be_imported(tmp_path):
    commands = ["latency --sizes 8,256K", "bandwidth --sizes 8,256K --window 8"]
    program = program_of(tmp_path, commands)
    break_peer = """
import builtins, pycoll
def without_mpi4py(name, *arguments, real=builtins.__import__, **keywords):
    if name == "mpi4py":
        raise RuntimeError("cannot load MPI library\\nsecond line")
    return real(name, *arguments, **keywords)
if pycoll.init().rank == 1:
    builtins.__import__ = without_mpi4py
assert main(["bench", "barrier", "--iterations", "1"]) == 0
assert main(["bench", "barrier", "--peer", "mpi4py"]) == 2
"""
    program.write_text(program.read_text() + break_peer)
    done = run_ranks(program, 2, "mpi")
    assert done.ok, str(done)
    assert [(each["wrong"], each["peer"]["wrong"]) for each in results_of(tmp_path, commands)] == [(0, 0)] * 4
    why = "it cannot be imported with this MPI (RuntimeError: cannot load MPI library) (on rank 1)"
    said = [line for line in done.stderr.splitlines() if line.startswith("pycoll bench")]
    assert said == [f"pycoll bench: no comparison with mpi4py: {why}", f"pycoll bench: --peer mpi4py: {why}"]


@pytest.mark.gpu
@pytest.mark.slow
@pytest.mark.skipif(bool(why_none()), reason=why_none())
@pytest.mark.skipif(cuda_stand_in.has_gpu() and not has_cuda_torch(), reason="this torch was built without CUDA")
def test_arrays_on_cuda_devices(tmp_path):
    commands = [f"{name} --format nccl-tests" for name in WITH_DATA] + ["latency", "bandwidth --window 2"]
    commands += ["allreduce --symmetric --dtype bfloat16", "allgather --dtype uint32"]
    commands += [f"{name} --codec int8 --placement both" for name in ("allreduce", "reduce_scatter", "allgather")]
    commands = [f"{words} --sizes 4K --device cuda" for words in commands]
    only_on_devices = """
from pycoll.cli.bench import memory
def fill(case, array, fill=memory.fill):
    assert array.is_cuda
    fill(case, array)
memory.fill = fill"""
    program = program_of(tmp_path, commands, only_on_devices)
    done = run_ranks(program, 2, env=on_device(seed=1, torch=1, devices=2), timeout=200)
    assert done.ok, str(done)
    assert all(each["wrong"] == 0 and each["checked"] and not each["peer"] for each in results_of(tmp_path, commands))
    assert cuda_stand_in.has_gpu() or re.search(r"Rank  1 .* device  1 .* stand-in", done.stdout)


# ---- The command lines of nccl-tests


@pytest.mark.parametrize(
    ("words", "ranks", "wanted"),
    [
        ("all_reduce_perf -b 8 -e 32 -f 2 -g 8", 8, {"sizes": [8, 16, 32], "iterations": "20", "format": "nccl-tests"}),
        ("allreduce -t 2 -g 2 -n 100 -m 3 -w 1 -c 0", 4, {"iterations": "300", "warmup": 1, "no_check": True}),
        ("all_gather_perf --ranks 3 --iters 7", 3, {"collective": "allgather", "iterations": "7", "sizes": [32 << 20]}),
        ("allreduce -b 1M -e 3M -d half -o max -r 0", 2, {"sizes": [1 << 20, 2 << 20, 3 << 20], "dtype": "float16"}),
        ("reduce_scatter_perf -b 8 -e 24 -i 8 -R 1 -z 1 -p 0", 2, {"sizes": [8, 16, 24], "symmetric": True}),
        ("allreduce -n 3 -b 8 -e 16 --format nccl-tests", 3, {"sizes": [8, 16], "iterations": "auto"}),
    ],
)
def test_options_of_nccl_tests(words, ranks, wanted, monkeypatch):
    seen, check = {}, options.check
    monkeypatch.setattr(
        options, "check", lambda args, *more, **named: seen.update(vars(args)) or check(args, *more, **named)
    )
    monkeypatch.setattr("pycoll.cli.bench.bench.run_command", lambda count, _words: count)
    assert main(["bench", *words.split()]) == ranks
    assert {name: seen[name] for name in wanted} == wanted


def test_all_operators_and_roots(bench):
    output, _ = bench("reduce_perf -b 64 -e 64 -d int32 -o all -r all -G 5 -a 3")
    rows = [(row[2], row[3], row[4], row[8]) for row in rows_of(output) if row[0] == "64"]
    assert rows == [("int32", op, root, "0") for op in ("sum", "prod", "max", "min", "avg") for root in "01"]
    assert "-G 5 is ignored" in output and "-a 3" not in output


def test_a_process_under_a_launcher_is_one_rank(bench):
    assert "let the launcher start 8, and pass -g 1" in bench("all_reduce_perf -g 4", code=2)[0]
