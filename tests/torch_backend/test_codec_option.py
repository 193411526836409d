"""PYCOLL_CODEC on rate-limited links, with scripts that know nothing of pycoll."""

import contextlib
import copy
import functools
import io
import os
import socket
from unittest import mock

import pytest

torch = pytest.importorskip("torch")
pytest.importorskip("torch._dynamo")  # DDP imports it, which each forked rank would do anew.
import torch.distributed as dist  # noqa: E402
from support.gloo import is_on_gloo  # noqa: E402
from support.links import pretend_rate  # noqa: E402
from support.namespaces import missing, run_on_hosts, sent_by_host  # noqa: E402
from support.snippets import ROOT, blocks_of  # noqa: E402
from torch import nn  # noqa: E402
from torch.distributed.algorithms.ddp_comm_hooks.debugging_hooks import noop_hook  # noqa: E402
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook  # noqa: E402
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard  # noqa: E402
from torch.distributed.fsdp._fully_shard._fsdp_collectives import DefaultReduceScatter  # noqa: E402
from torch.distributed.optim import ZeroRedundancyOptimizer  # noqa: E402
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module  # noqa: E402
from torch.nn.parallel import DistributedDataParallel  # noqa: E402

import _pycoll_startup.torch  # noqa: E402
import pycoll.torch  # noqa: E402
from pycoll.training.gradients.auto import auto_codec  # noqa: E402

pytestmark = pytest.mark.skipif(bool(missing()), reason=missing() or "hosts can be made")
WIDTH = 512


def run(places, body, *lines, backend="gloo", rate="20mbit", **variables):
    """Rank 0 must write a line with each of these words, and the others nothing. backend: "kept" is the real Gloo."""

    def rank_main(rank):
        os.environ.update(variables, GLOO_SOCKET_IFNAME="eth0", PYCOLL_REPLACE_GLOO="0" * (backend == "kept"))
        _pycoll_startup.torch.register()
        dist.init_process_group(backend.replace("kept", "gloo"))
        assert is_on_gloo(dist.group.WORLD) == (backend == "kept")
        torch.manual_seed(0)
        with contextlib.redirect_stderr(io.StringIO()) as text:
            body(rank)
        said = [line for line in text.getvalue().splitlines() if line.startswith("pycoll: ")]
        wanted = lines if rank == 0 else []
        assert len(said) == len(wanted) and all(map(str.__contains__, said, wanted, strict=True)), said
        dist.barrier()

    run_on_hosts(places, rank_main, rate)


def bytes_of(call):
    dist.barrier()
    before = sent_by_host()
    dist.barrier()
    call()
    dist.barrier()
    return sent_by_host() - before


def backward(model, rank):
    x = torch.randn(16, WIDTH, generator=torch.Generator().manual_seed(rank))
    model(x.to(next(model.parameters()).dtype)).square().mean().backward()


def train(model, steps, optimizer=None):
    optimizer = optimizer or torch.optim.SGD(model.parameters(), 0.0)
    for _ in range(steps):
        optimizer.zero_grad()
        backward(model, dist.get_rank())
        optimizer.step()


def large_model(dtype=torch.float32):
    return nn.Linear(WIDTH, (1 << 23) // WIDTH, bias=False, dtype=dtype)


def sharded(model, *shape):
    names = ("replicate", "shard")[-len(shape) :]
    return fully_shard(model, mesh=dist.device_mesh.init_device_mesh("cpu", shape, mesh_dim_names=names))


def check_scale(model, exact):
    """Rounding errors are nearly orthogonal to the mean, so a wrong scale shows in the projection on it."""
    for rank in range(dist.get_world_size()):
        backward(exact, rank)
    mean, wanted = model.weight.grad.full_tensor().float(), exact.weight.grad.float() / dist.get_world_size()
    assert (mean * wanted).sum() / wanted.square().sum() == pytest.approx(1, abs=0.1)
    most = mean.clone()
    dist.all_reduce(most, dist.ReduceOp.MAX)
    assert most.equal(mean)


def state_of(model):
    return pycoll.torch.fsdp.groups_of(model)[0][1]._pycoll_state


@pytest.mark.parametrize(
    ("codec", "backend", "dtype"), [("auto", "kept", torch.bfloat16), ("elias:2", "pycoll", torch.float32)], ids=str
)
def test_hsdp_compresses_only_between_replicas(codec, backend, dtype):
    def body(rank):
        exact = nn.Linear(WIDTH, WIDTH, dtype=dtype)
        train(model := sharded(copy.deepcopy(exact), 2, 2), 5)
        assert bytes_of(lambda: train(model, 1)) < 1.2 * WIDTH**2
        check_scale(model, exact)
        saved = state_of(model).state_dict()
        assert not saved["residuals"] and saved["shard_residuals"]["weight"].numel() == WIDTH**2 / 2

    lines = [] if codec == "auto" else ["FSDP2 compresses its gradients between hosts"]
    with pretend_rate(1e4):
        run((0, 0, 1, 1), body, *lines, backend=backend, rate="none", PYCOLL_CODEC=codec)


@pytest.mark.parametrize("codec", ["auto", "elias:2"])
def test_fsdp_keeps_exact_weights_and_no_residual(codec):
    def body(rank):
        exact = nn.Linear(WIDTH, WIDTH)
        train(model := sharded(copy.deepcopy(exact), 2), 5)
        # A rank sends half of the weights as they are, and half of the gradients in at most a byte each.
        assert bytes_of(lambda: train(model, 1)) < 1.1 * (4 + 1) * WIDTH**2 / 2
        check_scale(model, exact)
        assert model(torch.ones(WIDTH)).equal(exact(torch.ones(WIDTH))) and not state_of(model).stats()["buckets"]

    lines = [] if codec == "auto" else ["stochastic"]
    with pretend_rate(1e4):
        run((0, 1), body, *lines, "weights between hosts uncompressed", rate="none", PYCOLL_CODEC=codec)


@pytest.mark.parametrize(
    ("mesh", "dtype", "lines"),
    [((2, 2), torch.bfloat16, []), ((4,), torch.float32, ["weights between hosts uncompressed"])],
    ids=["hsdp", "fsdp"],
)
def test_the_manuals_recipe_saves_the_trained_model(tmp_path, monkeypatch, mesh, dtype, lines):
    (recipe,) = (block for block in blocks_of(ROOT / "docs/reference/torch.md") if "full_state_dict" in block.code)
    monkeypatch.chdir(tmp_path)

    def body(rank):
        plain, x = nn.Linear(WIDTH, WIDTH, dtype=dtype), torch.ones(WIDTH, dtype=dtype)
        untrained, model = plain(x), sharded(copy.deepcopy(plain), *mesh)
        train(model, 6, torch.optim.SGD(model.parameters(), 1.0))
        exec(recipe.code, {"torch": torch, "model": model})
        dist.barrier()
        plain.load_state_dict(torch.load("model.pt"))
        assert plain(x).equal(model(x)) and not plain(x).equal(untrained)

    with pretend_rate(1e4):
        run((0, 0, 1, 1), body, *lines, rate="none", PYCOLL_CODEC="auto")


def test_compress_fsdp_resumes_the_choices_of_auto():
    def body(rank):
        net = nn.Linear(WIDTH, WIDTH)
        models = [sharded(copy.deepcopy(net), 2, 2) for _ in range(2)]
        state, resumed = (pycoll.torch.compress_fsdp(model, "auto", None) for model in models)
        train(models[0], 5)
        saved = state.state_dict()
        assert saved["auto"] == {"version": 1, "codec": "none", "error_reset": False} != saved["replica_auto"]
        resumed.load_state_dict(saved)
        for model in models:
            train(model, 1)
        assert torch.equal(*(model.weight.grad.to_local() for model in models))

    with pretend_rate(1e4):
        run((0, 0, 1, 1), body, "the script has replaced its collectives", rate="none", PYCOLL_CODEC="int8")


def test_small_buckets_do_not_cut_a_compiled_model():
    def body(rank):
        graphs, buckets = [], []
        net = nn.Sequential(*(nn.Linear(WIDTH, WIDTH) for _ in range(12)))
        for options in {"bucket_cap_mb": 25}, {}:
            torch._dynamo.reset()
            graphs.append(0)

            def count(graph, _):
                graphs[-1] += 1
                return graph.forward

            train(model := DistributedDataParallel(torch.compile(copy.deepcopy(net), backend=count), **options), 2)
            buckets.append(len(model.reducer._get_zeros_like_grad_buckets()))
        assert graphs[0] == graphs[1] and buckets[0] < buckets[1], (graphs, buckets)

    run((0, 1), body, "compresses its gradients", rate="none", PYCOLL_CODEC="int8")


def test_hosts_connect_although_their_own_names_resolve_to_loopback():
    """Debian's /etc/hosts says so, and Gloo would listen there."""

    def rank_main(rank):
        socket.sethostname("127.0.1.1")  # A fork has the machine's /etc/hosts, but this name resolves in the same way.
        os.environ["PYCOLL_CODEC"] = "int8"
        _pycoll_startup.torch.register()
        dist.init_process_group("gloo")
        model = DistributedDataParallel(nn.Linear(64, 64))
        model(torch.full((64,), 2.0 * rank)).sum().backward()
        assert model.module.weight.grad.allclose(torch.ones(()), atol=0.02)
        dist.barrier()

    run_on_hosts((0, 1), rank_main)


def test_on_one_host_nothing_is_rounded():
    def body(rank):
        exact = nn.Linear(WIDTH, WIDTH)
        train(ddp := DistributedDataParallel(copy.deepcopy(exact)), 1)
        train(fsdp := sharded(copy.deepcopy(exact), 2), 1)
        backward(exact, 0), backward(exact, 1)
        assert ddp.module.weight.grad.equal(exact.weight.grad / 2)
        assert fsdp.weight.grad.full_tensor().equal(exact.weight.grad / 2)

    run((0, 0), body, "all ranks are on one host", "its ranks are on one host", PYCOLL_CODEC="int4")


@pytest.mark.parametrize("backend", ["kept", "gloo"])
def test_equal_weights_and_buffers_stay_at_home_until_a_rank_changes_them(backend):
    def body(rank):
        net, made = nn.Sequential(nn.Linear(WIDTH, WIDTH).requires_grad_(False), nn.Linear(WIDTH, 1)), []
        net.register_buffer("table", torch.randn(WIDTH, WIDTH).T)
        wanted, size = net.table.clone(), net.table.nbytes
        assert bytes_of(lambda: made.append(DistributedDataParallel(net))) < size / 20
        train(model := made[0], 2)
        assert bytes_of(lambda: train(model, 1)) < size / 20
        for writer in 1, 0:
            net.table.data[7, 9] += rank == writer  # No version counter sees this.
            wanted[7, 9] += writer == 0
            train(model, 1)
            assert net.table.equal(wanted)
        assert bytes_of(lambda: dist.broadcast(wanted.contiguous(), 0)) > size / 2 or rank

    run((0, 1), body, "trains no matrix", backend=backend, PYCOLL_CODEC="int8")


def by_hand(rank):
    train(nn.Linear(WIDTH, 4), 4)


def zero_redundancy(rank):
    model = DistributedDataParallel(nn.Linear(WIDTH, 4))
    train(model, 10, ZeroRedundancyOptimizer(model.parameters(), torch.optim.SGD))


def other_collectives(rank):
    model = DistributedDataParallel(nn.Linear(WIDTH, 4))
    for _ in range(10):
        train(model, 1)
        dist.all_reduce(torch.randn(10_000))


def never_synchronized(rank):
    ddp, fsdp = DistributedDataParallel(nn.Linear(WIDTH, 4)), sharded(nn.Linear(WIDTH, 4), 2)
    fsdp.set_requires_gradient_sync(False)
    with ddp.no_sync():
        train(ddp, 4), train(fsdp, 4)


def one_of_several(rank):
    """The first two optimizers leave nothing out: one has a vector beside its model, the other steps copies."""
    model, scale = DistributedDataParallel(nn.Linear(WIDTH, 8)), nn.Parameter(torch.ones(8))
    model.module.register_forward_hook(lambda _, x, y: y * scale)
    train(model, 4, torch.optim.SGD([*model.parameters(), scale], 0.0))
    copies = [each.detach().double() for each in model.parameters()]
    for each in copies:
        each.grad = torch.ones_like(each)
    model = DistributedDataParallel(nn.Linear(WIDTH, 8))
    train(model, 4, mock.Mock(step=torch.optim.SGD(copies, 0.0).step))
    for outputs in 4, 16:
        train(nn.Sequential(model, nn.Linear(8, WIDTH), nn.Linear(WIDTH, outputs)), 4)


def only_vectors(rank):
    for wrap in DistributedDataParallel, lambda net: sharded(net, 2, 1):
        net = nn.Linear(WIDTH, 4)
        net.weight.requires_grad_(False)
        train(wrap(net), 4)


def replaced_later(rank):
    train(model := sharded(nn.Linear(WIDTH, 4), 2), 1)
    model.set_custom_reduce_scatter(DefaultReduceScatter())
    train(model, 3)
    model.to(torch.float64)  # It swaps tensors, which a weak reference to a parameter would prevent.


@pytest.mark.parametrize(
    ("script", "lines"),
    [
        (never_synchronized, ["compressed nothing"]),
        (one_of_several, ["compresses its gradients", f"gradients of {9 * WIDTH + 4 * (WIDTH + 1):,} weights"]),
        (only_vectors, [f"{kind} leaves its gradients uncompressed" for kind in ("Parallel", "FSDP2")]),
        (replaced_later, ["compresses its gradients", "gathers its weights", "has replaced its collectives"]),
        (by_hand, ["compressed nothing, since no model has trained under DistributedDataParallel"]),
        (zero_redundancy, ["compresses its gradients", "ShardedOptimizer"]),
        (other_collectives, ["compresses its gradients", "travel uncompressed"]),
    ],
)
def test_one_line_says_what_stays_uncompressed(script, lines):
    run((0, 1), script, *lines, backend="pycoll", rate="none", PYCOLL_CODEC="int8")


@pytest.mark.slow
@pytest.mark.parametrize(("places", "dtype"), [((0, 1), torch.float32), ((0, 0, 1, 1), torch.bfloat16)], ids=str)
def test_ddp_compresses_even_the_first_step_of_a_large_model(places, dtype):
    def body(rank):
        exact = large_model(dtype)
        model = DistributedDataParallel(copy.deepcopy(exact))
        model.module.weight.register_hook(lambda gradient: gradient)  # It rules out factors, which send a part later.
        # That is a byte an element for the mildest codec, and the probe.
        assert bytes_of(lambda: train(model, 1)) < 1.2 * exact.weight.numel()
        train(model, 2)
        for other in range(len(places)):
            backward(exact, other)
        mean, wanted = model.module.weight.grad.float(), exact.weight.grad.float() / len(places)
        assert (mean * wanted).sum() / wanted.square().sum() == pytest.approx(1, abs=0.1)

    run(places, body, rate="10mbit", PYCOLL_CODEC="auto")


@pytest.mark.parametrize(("places", "line"), [((0, 0, 0), "on one host"), ((0, 0, 1), "compresses its gradients")])
def test_join_divides_by_the_ranks_that_have_inputs(places, line):
    def body(rank):
        model = DistributedDataParallel(nn.Linear(64, 64))
        with model.join(divide_by_initial_world_size=False):
            for _ in range([3, 0, 1][rank]):
                model.zero_grad()
                model(torch.ones(64)).sum().backward()
                assert all(torch.allclose(each.grad, torch.ones(())) for each in model.parameters())

    run(places, body, line, rate="none", PYCOLL_CODEC="int8")


@pytest.mark.parametrize("has_copies", [True, False])
@pytest.mark.parametrize("wrapper", ["ddp", "hsdp"])
def test_a_part_of_the_ranks_compresses_unless_others_train_copies(wrapper, has_copies):
    def body(rank):
        mesh = dist.device_mesh.init_device_mesh("cpu", (2, 1, 2), mesh_dim_names=("replicate", "shard", "other"))
        exact, batches = nn.Linear(WIDTH, 16), [0, 0, 1, 1] if has_copies else range(4)
        net = copy.deepcopy(exact)
        if wrapper == "ddp":
            model = DistributedDataParallel(net, process_group=mesh.get_group("replicate"))
        else:
            model = fully_shard(net, mesh=mesh["replicate", "shard"])
        with contextlib.redirect_stderr(io.StringIO()) as text:
            if wrapper == "hsdp":  # A pipeline infers its shapes by such a pass, which gives the weights no gradient.
                torch.autograd.grad(model(x := torch.ones(WIDTH, requires_grad=True)).sum(), x)
            for _ in range(20 if has_copies else 2):
                model.zero_grad()
                backward(model, batches[rank])
                dist.barrier()
        assert text.getvalue().count("copies of its layers" if has_copies else "compresses its") == (rank < 2)
        for batch in batches[rank % 2 :: 2]:
            backward(exact, batch)
        mean = net.weight.grad if wrapper == "ddp" else net.weight.grad.to_local()
        assert mean.equal(exact.weight.grad / 2) == has_copies

    run((0, 0, 1, 1), body, rate="none", PYCOLL_CODEC="elias:2")


@pytest.mark.parametrize(
    ("equal_steps", "first_compressed"), [(0, 2), pytest.param(15, 18, marks=pytest.mark.extended)]
)
@pytest.mark.parametrize("wrapper", ["ddp", "hsdp"])
def test_a_sweep_from_one_seed_compresses_once_its_models_differ(wrapper, equal_steps, first_compressed):
    def body(rank):
        mesh = dist.device_mesh.init_device_mesh("cpu", (2, 1, 2), mesh_dim_names=("replicate", "shard", "other"))
        net = nn.Sequential(nn.Linear(WIDTH, 16), nn.Linear(16, 16))
        if wrapper == "ddp":
            model = DistributedDataParallel(net, process_group=mesh.get_group("replicate"))
        else:
            model = fully_shard(net, mesh=mesh["replicate", "shard"])
        # The first layer's weights stay equal in both models, and so does the gradient of the last bias.
        optimizer = torch.optim.SGD(net[1].parameters(), foreach=False)
        torch.manual_seed(rank // 2)
        for step in range(first_compressed + 1):
            model.zero_grad()
            with contextlib.redirect_stderr(io.StringIO()) as text:
                (model(torch.randn(16, WIDTH)) * torch.randn(16, 16)).sum().backward()
            assert ("compresses its" in text.getvalue()) == (rank < 2 and step == first_compressed), step
            assert equal_steps or "copies" not in text.getvalue()
            optimizer.param_groups[0]["lr"] = 0.02 if rank % 2 and step >= equal_steps else 0.01
            optimizer.step()
            dist.barrier()

    run((0, 0, 1, 1), body, rate="none", PYCOLL_CODEC="elias:2")


@pytest.mark.sweep
@pytest.mark.parametrize("change", ["freeze", "freeze all", "thaw", "add", "add lazy", "remove", "inference mode"])
def test_a_scripts_own_hook_averages_the_parameters_that_ddp_was_made_with(change):
    def body(rank):
        first, second, third, added = layers = nn.ModuleList(nn.Linear(WIDTH, WIDTH) for _ in range(4))
        net = nn.Sequential(first, second.requires_grad_(False), third)
        model = DistributedDataParallel(net)
        {
            "freeze": lambda: first.requires_grad_(False),
            "freeze all": lambda: net.requires_grad_(False),
            "thaw": second.requires_grad_,
            "add": lambda: net.append(added),
            "add lazy": lambda: first.add_module("unused", nn.LazyLinear(WIDTH)),
            "remove": lambda: net.pop(2),
            "inference mode": lambda: None,
        }[change]()
        before = [each.requires_grad for each in layers.parameters()]
        with torch.inference_mode(change == "inference mode"):
            model.register_comm_hook(None, allreduce_hook)
        assert [each.requires_grad for each in layers.parameters()] == before
        assert model.bucket_bytes_cap_default
        first._modules.clear()  # This removes the lazy layer.
        net.extend(layers.requires_grad_()[len(net) :])
        backward(model, rank)
        dist.all_gather_object(sums := [None] * 3, [layer.weight.grad.sum().item() for layer in layers])
        assert [len(set(each)) for each in zip(*sums, strict=True)] == [1, 3, 1, 3]

    run((0, 0, 1), body, "a hook of its own", rate="none", PYCOLL_CODEC="int8")


def test_compress_fsdp_keeps_the_layers_outside_a_tensor_parallel_plan_equal():
    def body(rank):
        mesh = dist.device_mesh.init_device_mesh("cpu", (2, 1, 2), mesh_dim_names=("replicate", "shard", "tensor"))
        net = nn.Sequential(nn.Linear(WIDTH, 40), nn.Linear(40, 200), nn.Linear(200, 40))
        parallelize_module(net, mesh["tensor"], {"1": ColwiseParallel(), "2": RowwiseParallel()})
        state = pycoll.torch.compress_fsdp(fully_shard(net, mesh=mesh["replicate", "shard"]), "topk:0.1", None)
        backward(net, rank // 2)
        dist.all_reduce(most := net[0].weight.grad.to_local().clone(), dist.ReduceOp.MAX)
        assert most.equal(net[0].weight.grad.to_local())
        assert list(state.state_dict()["shard_residuals"]) == ["1.weight", "2.weight"]

    run((0, 0, 1, 1), body, backend="kept", rate="none")


@pytest.mark.parametrize("wrapper", ["ddp", "hsdp"])
def test_auto_makes_one_choice_for_all_models_of_a_step(wrapper):
    def body(rank):
        mesh = dist.device_mesh.init_device_mesh("cpu", (2, 1), mesh_dim_names=("replicate", "shard"))
        wrap = DistributedDataParallel if wrapper == "ddp" else functools.partial(fully_shard, mesh=mesh)
        model = nn.Sequential(*(wrap(nn.Linear(width, 32)) for width in [WIDTH, *[32] * 11]))
        optimizer = torch.optim.Muon([each for each in model.parameters() if each.ndim == 2], 0.0, ns_steps=1)
        with pretend_rate(1e4), mock.patch.object(auto_codec, "choose", wraps=auto_codec.choose) as choose:
            train(model, 3, optimizer)
        (_, step, work, present), _ = choose.call_args
        assert choose.call_count == 2 and sum(work.sizes) == 32 * (WIDTH + 11 * 32)
        assert present.codec == "elias:2" and step.extra_steps["elias:2"] == 0.29

    run((0, 1), body, rate="none", PYCOLL_CODEC="auto")


def test_replicas_may_have_different_numbers_of_micro_batches():
    def body(rank):
        model, parts = sharded(nn.Linear(64, 64), 2, 2), 1 + 2 * (rank // 2)
        with pretend_rate(1e4):
            for _ in range(4):
                model.zero_grad()
                for remaining in reversed(range(parts)):
                    model.set_requires_all_reduce(not remaining)
                    model(torch.ones(64)).sum().backward()
        assert model.bias.grad.to_local().eq(2).all()
        assert {state_of(model).state_dict()[key]["codec"] for key in ("auto", "replica_auto")} == {"int4", "elias:2"}

    run((0, 1, 2, 3), body, "weights between hosts uncompressed", rate="none", PYCOLL_CODEC="auto", PYCOLL_SITE="all")


def test_auto_compresses_gradients_that_are_reduced_in_float64():
    def body(rank):
        exact, mesh = nn.Linear(WIDTH, 16), dist.device_mesh.init_device_mesh("cpu", (2,))
        policy = MixedPrecisionPolicy(reduce_dtype=torch.float64)
        with pretend_rate(1e4):
            train(model := fully_shard(copy.deepcopy(exact), mesh=mesh, mp_policy=policy), 2)
        assert state_of(model).state_dict()["auto"]["codec"] == "int4"
        check_scale(model, exact)

    run((0, 1), body, "weights between hosts uncompressed", rate="none", PYCOLL_CODEC="auto")


def test_a_hook_of_the_script_gets_the_buckets_of_plain_ddp():
    def body(rank):
        sizes = [], []
        for seen, options in zip(sizes, [{"bucket_cap_mb": None}, {}], strict=True):
            model = DistributedDataParallel(nn.Sequential(*(nn.Linear(WIDTH, WIDTH) for _ in range(6))), **options)
            model.register_comm_hook(seen, lambda seen, bucket: noop_hook(seen.append(len(bucket.buffer())), bucket))
            train(model, 2)
        assert sizes[0] == sizes[1] and len(sizes[0]) == 3

    run((0, 1), body, "a hook of its own", rate="none", PYCOLL_CODEC="int8")


def test_a_complex_parameter_stays_exact_beside_compressed_ones():
    def body(rank):
        net = nn.Linear(64, 64)
        net.phase = nn.Parameter(torch.ones(64, dtype=torch.cfloat))
        net.register_forward_hook(lambda net, _, y: y + ((rank + 1j) * net.phase).real)
        (model := DistributedDataParallel(net))(torch.ones(64)).sum().backward()
        assert model.module.phase.grad.eq(0.5 - 1j).all()

    run((0, 1), body, "compresses its gradients", rate="none", PYCOLL_CODEC="int8")
