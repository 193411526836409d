"""Each probe passes with the installed torch and fails with a mock of a changed one. A failed patch raises or warns."""

import logging
import sys
from pathlib import Path
from unittest import mock

import pytest
from support.launch import run_group

torch = pytest.importorskip("torch")
from torch.distributed import distributed_c10d as c10d  # noqa: E402

import pycoll  # noqa: E402
from pycoll.base.logger import log  # noqa: E402
from pycoll.cli.doctor import check_patches  # noqa: E402
from pycoll.optim.parameters import gradient_readers  # noqa: E402
from pycoll.runtime.torch_internals import (  # noqa: E402
    all_reduce,
    checkpoint_planners,
    data_loader,
    ddp,
    dynamo,
    frames,
    fsdp,
    grad_scaler,
    probes,
    profiler,
    warn_unsupported,
)

DDP = "torch.nn.parallel.DistributedDataParallel"
SET_TIMEOUT = "torch.distributed." + (
    "set_timeout" if hasattr(c10d, "set_timeout") else "distributed_c10d._set_pg_timeout"
)


def nothing(*_, **__):
    pass


def renamed(old):
    """Makes the probes read torch's files with one name changed."""

    def get_code(loader, _):
        return compile(Path(loader.path).read_text().replace(old, "renamed"), loader.path, "exec")

    return "pycoll.runtime.torch_internals.probes.SourceFileLoader", type(
        "Loader", (probes.SourceFileLoader,), {"get_code": get_code}
    )


def in_fork(body):
    """Probes patch torch for good, and earlier tests may have patched it already."""

    def rank(_):
        (cell,) = c10d.all_reduce.__closure__
        cell.cell_contents = c10d.all_reduce.__wrapped__
        for clip in (torch.nn.utils.clip_grad_norm_, torch.nn.utils.clip_grad_value_):
            clip.__closure__[0].cell_contents = clip.__wrapped__
        for patch in grad_scaler.watch_scalers, gradient_readers.watch_readers, ddp._patch:
            patch.__wrapped__.cache_clear()
        warn_unsupported.cache_clear()
        dynamo.frame_skipper.cache_clear()
        body()

    run_group(1, rank, timeout=120)


CHANGES = {
    "checkpoint planners": renamed("set_up_planner"),
    "registration": ("torch.distributed.Backend._plugins", {"PYCOLL": None}),
    "all_reduce": ("torch.distributed.distributed_c10d.all_reduce", nothing),
    "checkpoint callers": renamed("_init_optim_state"),
    "stack frames": ("torch.distributed.send", lambda x, peer: c10d.isend(x, peer)),
    "timeouts": (SET_TIMEOUT, nothing),
    "Dynamo": ("torch._C._dynamo.eval_frame._FrameAction", None),
    "dispatch modes": ("torch.utils._python_dispatch.TorchDispatchMode", torch.no_grad),
    "c10d operators": ("torch.distributed.ProcessGroup.unbox", nothing),
    "functional collectives": ("torch.ops._c10d_functional.all_gather_into_tensor_out", torch.ops.aten.abs),
    "lifetime": ("torch.distributed.destroy_process_group", nothing),
    "backend replacement": ("torch.distributed.distributed_c10d._new_process_group_helper", nothing),
    "clipping": ("torch.nn.utils.clip_grad_value_", nothing),
    "GradScaler": ("torch.amp.GradScaler.step", nothing),
    "DDP": (f"{DDP}.forward", nothing),
    "FSDP2": renamed("fsdp_params"),
    "DataLoader": ("torch.utils.data.DataLoader.__iter__", lambda self: iter(self.batch_sampler)),
    "profiler": ("torch.autograd.profiler.profile.__exit__", nothing),
}


@pytest.mark.parametrize("name", probes.PROBES)
def test_a_probe_fails_only_if_torch_changes(name):
    def unchanged():
        assert probes.failure_of(name) == ""

    def changed():
        with mock.patch(*CHANGES[name]):
            assert probes.failure_of(name)

    in_fork(unchanged)
    in_fork(changed)
    assert f"\n| {name} |" in (Path(__file__).parents[3] / "docs/reference/process.md").read_text()


def end_profile():
    profiler.watch_profiles(nothing)
    torch.autograd.profiler.profile().__exit__()


def find_loader():
    caller = mock.Mock(f_globals=vars(sys.modules["torch.utils.data.dataloader"]), f_locals={})
    data_loader.calling_loader([], caller)


def wrap_optimizer():
    pycoll.DistributedOptimizer(torch.optim.SGD([torch.ones(1, requires_grad=True)]))


FAILURES = {
    "all_reduce": (CHANGES["all_reduce"], lambda: all_reduce.add_fast_path(object, nothing, {})),
    "Dynamo": (CHANGES["Dynamo"], lambda: dynamo.not_compiled(nothing)),
    "DistributedDataParallel": ((f"{DDP}._pre_forward", None), lambda: ddp.watch_ddp(nothing)),
    "profiler": (("torch.autograd.profiler.profile", type("Profile", (), {"__exit__": nothing})), end_profile),
    "backends": (None, frames.named_backends),
    "FSDP2": (None, fsdp.reduced_parameters),
}
ERRORS = {
    "clip_grad_norm_": (("torch.nn.utils.clip_grad_norm_", nothing), wrap_optimizer),
    "GradScaler": (("torch.amp.GradScaler", object), grad_scaler.watch_scalers),
    "unscale_": (("torch.amp.GradScaler", object), lambda: grad_scaler.watch_unscaling(nothing)),
    "planners": (None, lambda: checkpoint_planners.patch_planners(object, object)),
    "DataLoader": (None, find_loader),
}


@pytest.mark.parametrize("word", ERRORS)
def test_a_failed_patch_that_results_depend_on_raises_each_time(word):
    def body():
        change, use = ERRORS[word]
        if change:
            mock.patch(*change).start()
        for _ in range(2):
            with pytest.raises(pycoll.Error, match=f"cannot .*{word}.* install a torch"):
                use()

    in_fork(body)


@pytest.mark.parametrize("word", FAILURES)
def test_a_failed_patch_warns_once(word):
    def body():
        change, use = FAILURES[word]
        log.addHandler(handler := mock.Mock(level=logging.WARNING))
        if change:
            mock.patch(*change).start()
        use()
        use()
        assert sum(word in call.args[0].getMessage() for call in handler.handle.call_args_list) == 1

    in_fork(body)


@pytest.mark.slow
def test_the_doctor_runs_the_probes_and_leaves_no_files(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("TORCH_DISTRIBUTED_DEBUG", "DETAIL")
    (check,) = check_patches.run_checks()
    assert check.status == "ok" and not list(tmp_path.iterdir()), check


@pytest.mark.parametrize(
    ("program", "name"),
    [("""print('{"DDP": "why", "FSDP2": ""}')""", "torch patch: DDP"), ("raise OSError('why')", "torch patches")],
)
def test_the_doctor_reports_a_failure(monkeypatch, program, name):
    monkeypatch.setattr(check_patches, "PROGRAM", program)
    (check,) = check_patches.run_checks()
    assert (check.name, check.status) == (name, "warn") and "why" in check.found
