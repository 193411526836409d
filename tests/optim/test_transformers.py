"""Hugging Face's Trainer with pycoll's optimizers: a tiny GPT-2 in forked ranks, and the example with distilgpt2."""

import importlib
import importlib.util
import os
import re
import shutil
import subprocess
import sys
import warnings
from pathlib import Path

import pytest
from released import folders_with, workloads
from support.launch import run_group, run_ranks
from support.snippets import code_run_by

torch = pytest.importorskip("torch")
import torch.distributed as dist  # noqa: E402

import pycoll  # noqa: E402

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(
        not all(map(importlib.util.find_spec, ("transformers", "peft"))), reason="needs transformers and peft"
    ),
]

EXAMPLE = Path(__file__).parents[2] / "examples" / "finetune_gpt2.py"
STREAMING = {"sync_every": 4, "fragments": 2, "delay": 1, "codec": "int4"}
# What distribute() is given, and what else sets the run apart.
RUNS = {
    "int8": ({"codec": "int8"}, {}),
    "PowerSGD": ({"codec": "powersgd:2"}, {"bf16": True, "activation_checkpointing": True}),
    "top-k with LoRA": ({"codec": pycoll.Compression(pycoll.TopK(0.1), dense_below=0)}, {"lora": True}),
    "error reset": ({"error_reset": True, "codec": "tiles:0.1"}, {"activation_checkpointing": True}),
    "Sharded": ({"optimizer": pycoll.ShardedOptimizer, "shard_gradients": True}, {}),
    "DiLoCo": ({"optimizer": pycoll.DiLoCo, **STREAMING}, {}),
    "SparseLoCo": ({"optimizer": pycoll.SparseLoCo, "sync_every": 2}, {}),
    "LocalSGD with LoRA": ({"optimizer": pycoll.LocalSGD, "sync_every": 2}, {"lora": True}),
}


@pytest.fixture(scope="module")
def runs():
    """Imported here, which takes seconds, once for all ranks."""
    return importlib.import_module("support.trainer_runs")


def on_ranks(size, body, folder, backend="gloo"):
    """As under torchrun; one rank is a plain process."""
    store = folder / f"store-{len(list(folder.glob('store-*')))}"
    store.touch()

    def rank(comm):
        torch.set_num_threads(1)
        if size > 1:
            own = str(comm.rank)
            os.environ.update(RANK=own, LOCAL_RANK=own, WORLD_SIZE=str(size), LOCAL_WORLD_SIZE=str(size))
            os.environ["GLOO_SOCKET_IFNAME"] = "lo"
            dist.init_process_group(backend, f"file://{store}.file", rank=comm.rank, world_size=size)
        body(comm)
        comm.barrier()

    run_group(size, rank, timeout=300, op_timeout=120, heartbeat=30)


@pytest.mark.parametrize("name", RUNS)
def test_a_resumed_run_is_bitwise_the_uninterrupted_one(runs, name, tmp_path):
    """With dropout, accumulation and clipping; from within a round and an epoch."""
    ours, others = RUNS[name]

    def body(comm):
        whole = runs.trainer(tmp_path, ours, save_steps=3, save_total_limit=2, **others)
        whole.train()
        assert whole.model_wrapped is whole.model
        runs.assert_same_on_all_ranks(comm, whole)
        comm.barrier()
        assert sorted(path.name for path in tmp_path.glob("checkpoint-*")) == ["checkpoint-3", "checkpoint-5"]
        resumed = runs.trainer(tmp_path / "resumed", ours, **others)
        with runs.no_loss():
            resumed.train(resume_from_checkpoint=str(tmp_path / "checkpoint-3"))
        runs.assert_same(resumed, whole)
        if "codec" in ours:
            assert any(residual.any() for residual in whole.optimizer.optimizer.residuals()), "nothing was compressed"

    on_ranks(2, body, tmp_path, "pycoll" if others else "gloo")


def test_without_a_codec_it_trains_as_ddp_does(runs, tmp_path):
    def body(comm):
        plain = runs.trainer(tmp_path, None, dropout=0.0)
        plain.train()
        model = runs.model(dropout=0.0)
        given = pycoll.DistributedOptimizer(runs.adamw(model), model.named_parameters(), comm)
        for ours in (
            runs.trainer(tmp_path, {}, dropout=0.0),
            runs.trainer(tmp_path, {"optimizer": pycoll.ShardedOptimizer}, dropout=0.0),
            runs.trainer(tmp_path, {}, given=(model, given)),
        ):
            ours.train()
            torch.testing.assert_close(ours.model.state_dict(), plain.model.state_dict())
            assert runs.logged(ours, "grad_norm") == pytest.approx(runs.logged(plain, "grad_norm"), rel=1e-4)
        assert min(runs.logged(plain, "grad_norm")) > plain.args.max_grad_norm, "nothing was clipped"

    on_ranks(2, body, tmp_path)


def test_the_guides_lines_train_as_ddp_does(runs, tmp_path):
    def body(comm):
        plain = runs.trainer(tmp_path, None, dropout=0.0)
        plain.train()
        names = {"pycoll": pycoll, "transformers": importlib.import_module("transformers")}
        names |= {"model": runs.model(dropout=0.0), "args": plain.args, "data": runs.DATA}
        exec(code_run_by(__file__), names)
        assert names["trainer"].model_wrapped is names["model"], "DDP has averaged the gradients"
        torch.testing.assert_close(names["model"].state_dict(), plain.model.state_dict())

    on_ranks(2, body, tmp_path)


def test_evaluations_and_checkpoints_see_the_common_model_and_change_nothing(runs, tmp_path):
    def body(comm):
        ours = {"optimizer": pycoll.DiLoCo, "sync_every": 3}
        quiet = runs.trainer(tmp_path / "quiet", ours, dropout=0.0)
        quiet.train()
        watched = runs.trainer(tmp_path, ours, dropout=0.0, save_steps=1, eval_strategy="steps", eval_steps=1)
        watched.train()
        runs.assert_same(watched, quiet)
        first, second, third, fourth, last = runs.logged(watched, "eval_loss")
        assert first == second != third == fourth != last == quiet.evaluate()["eval_loss"]
        comm.barrier()
        for step, loss in ((4, fourth), (5, last)):
            saved = type(quiet.model).from_pretrained(tmp_path / f"checkpoint-{step}")
            assert runs.trainer(tmp_path / "saved", None, given=(saved, None)).evaluate()["eval_loss"] == loss
        assert quiet.optimizer.optimizer.stats()["fragments"][0]["rounds"] == 2

    on_ranks(2, body, tmp_path)


def test_a_run_that_has_ended_within_a_round_can_be_prolonged(runs, tmp_path):
    def body(comm):
        ours = {"optimizer": pycoll.DiLoCo, "sync_every": 3, "codec": "int8"}
        whole = runs.trainer(tmp_path / "whole", ours, lr_scheduler_type="constant")
        whole.train()
        runs.trainer(tmp_path, ours, lr_scheduler_type="constant", max_steps=4, save_steps=4).train()
        comm.barrier()
        longer = runs.trainer(tmp_path, ours, lr_scheduler_type="constant")
        longer.train(resume_from_checkpoint=True)
        runs.assert_same(longer, whole)

    on_ranks(2, body, tmp_path)


def test_the_best_model_is_what_training_leaves_and_what_the_next_one_begins_with(runs, tmp_path):
    def body(comm):
        best = {"load_best_model_at_end": True, "greater_is_better": True, "metric_for_best_model": "loss"}
        ours = {"optimizer": pycoll.DiLoCo, "sync_every": 2}
        trainer = runs.trainer(tmp_path, ours, max_steps=3, save_steps=1, eval_strategy="steps", eval_steps=1, **best)
        trainer.train()
        losses = runs.logged(trainer, "eval_loss")
        assert trainer.evaluate()["eval_loss"] == max(losses) != losses[-1]
        trainer.train()
        assert runs.logged(trainer, "eval_loss")[0] == max(losses)

    on_ranks(2, body, tmp_path)


def test_evaluations_within_a_round_are_no_plateau(runs, tmp_path):
    from transformers import EarlyStoppingCallback

    def body(comm):
        ours = {"optimizer": pycoll.LocalSGD, "sync_every": 3}
        options = {"eval_strategy": "steps", "eval_steps": 1, "save_steps": 2, "load_best_model_at_end": True}
        options |= {"lr_scheduler_type": "reduce_lr_on_plateau", "lr_scheduler_kwargs": {"patience": 0}}
        for checkpoint in (None, str(tmp_path / "checkpoint-4")):
            trainer = runs.trainer(tmp_path, ours, max_steps=6, **options)
            trainer.add_callback(EarlyStoppingCallback(1))
            with pytest.warns(UserWarning, match="are skipped; make eval_steps a multiple of sync_every"):
                trainer.train(resume_from_checkpoint=checkpoint)
            assert [entry["step"] for entry in trainer.state.log_history if "eval_loss" in entry] == [1, 3, 6]
            assert set(runs.logged(trainer, "learning_rate")) == {runs.LR}
            comm.barrier()
        saved = trainer.state.load_from_json(tmp_path / "checkpoint-4" / "trainer_state.json")
        assert saved.best_model_checkpoint == checkpoint

    on_ranks(2, body, tmp_path)


def test_collectives_in_every_step_are_reported_with_a_remedy(runs, tmp_path):
    def warned(ours, gathers=False, **arguments):
        trainer = runs.trainer(tmp_path, {"optimizer": pycoll.LocalSGD, **ours}, max_steps=3, **arguments)

        def gather(*_):
            assert trainer.accelerator.gather_for_metrics(torch.tensor(7)).tolist() == [7, 7]
            assert trainer.accelerator.gather_for_metrics(["a"]) == ["a", "a"]

        if gathers:
            trainer.model.register_forward_hook(gather)
        with warnings.catch_warnings(record=True) as said:
            trainer.train()
        return "".join(str(each.message) for each in said if "in every step" in str(each.message))

    def body(comm):
        assert "dispatch_batches" in warned({}, accelerator_config={"dispatch_batches": True})
        assert "local_metrics=True" in warned({}, gathers=True)
        assert not warned({"local_metrics": True}, gathers=True)

    on_ranks(2, body, tmp_path)


def test_an_optimizer_with_an_eval_mode_is_evaluated_and_saved_in_it(runs, tmp_path):
    def trained(ours, **arguments):
        model = runs.model(dropout=0.0)
        given = model, runs.Extrapolating(model.parameters(), 0.1, momentum=0.9)
        trainer = runs.trainer(tmp_path, ours, given=given, max_steps=3, max_grad_norm=0, **arguments)
        trainer.train()
        trainer.evaluate()
        return trainer

    def body(comm):
        ours = {"optimizer": pycoll.LocalSGD, "sync_every": 1}  # SGD is linear, so this equals dense training.
        often = {"eval_strategy": "steps", "eval_steps": 1}
        watched = trained(ours, save_steps=2, **often)
        runs.assert_same(watched, trained(ours))
        runs.assert_same_on_all_ranks(comm, watched)
        losses = runs.logged(watched, "eval_loss")
        assert losses == pytest.approx(runs.logged(trained(None, **often), "eval_loss"), rel=1e-4)
        saved = type(watched.model).from_pretrained(tmp_path / "checkpoint-2")
        assert runs.trainer(tmp_path, None, given=(saved, None)).evaluate()["eval_loss"] == losses[1]

    on_ranks(2, body, tmp_path)


def test_another_number_of_ranks_resumes(runs, tmp_path):
    kinds = {name: RUNS[name][0] for name in ("int8", "Sharded", "DiLoCo")}

    def until(steps):
        def body(comm):
            for name, ours in kinds.items():
                trainer = runs.trainer(tmp_path / name, ours, max_steps=steps, save_steps=1)
                with runs.no_loss():
                    trainer.train(resume_from_checkpoint=steps > 1)
                assert {int(state["step"]) for state in trainer.optimizer.state.values()} == {steps}
                runs.assert_same_on_all_ranks(comm, trainer)

        return body

    for steps, size in enumerate((2, 1, 2), start=1):
        on_ranks(size, until(steps), tmp_path)


def test_rank_0s_disk_is_enough_to_resume(runs, tmp_path):
    """Each rank has a disk of its own. The second one is still there, is replaced by an empty one, or is gone."""
    kinds = {name: RUNS[name][0] for name in ("int8", "error reset", "Sharded", "DiLoCo")}

    def train(comm, name, steps, resumes=True):
        disk = tmp_path / str(comm.rank) / name
        trainer = runs.trainer(disk, kinds[name], max_steps=steps, save_steps=2, lr_scheduler_type="constant")
        trainer.train(resume_from_checkpoint=resumes)
        assert {int(state["step"]) for state in trainer.optimizer.state.values()} == {steps}
        runs.assert_same_on_all_ranks(comm, trainer)
        return trainer

    def two(comm):
        for name in kinds:
            whole = train(comm, name, 3, resumes=False)
            if comm.rank == 0:
                shutil.rmtree(tmp_path / "0" / name / "checkpoint-3")
            with runs.no_loss():
                runs.assert_same(train(comm, name, 3), whole)
            if comm.rank == 1:
                shutil.rmtree(tmp_path / "1" / name)
            train(comm, name, 4)

    on_ranks(2, two, tmp_path)
    on_ranks(1, lambda comm: [train(comm, name, 5) for name in kinds], tmp_path)


def test_all_ranks_take_rank_0s_last_complete_checkpoint(runs, tmp_path):
    """Scripts look for a checkpoint on each rank's disk, and a lost host leaves an unfinished one on rank 0's."""

    def body(comm):
        disk = tmp_path / str(comm.rank)

        def train(*resumes):
            trainer = runs.trainer(disk, RUNS["int8"][0], max_steps=3, save_steps=1)
            trainer.train(resumes[comm.rank])
            if comm.rank == 0:
                (disk / "checkpoint-3" / "trainer_state.json").unlink()
            return trainer

        first, second, third = (str(disk / f"checkpoint-{step}") for step in (1, 2, 3))
        whole = train(None, None)
        with runs.no_loss():
            for resumes in ((True, True), (second, None), (second, first)):
                runs.assert_same(train(*resumes), whole)
        with pytest.raises(pycoll.InvalidArgument, match="pass True for the last complete checkpoint"):
            train(third, third)
        with pytest.raises(pycoll.MismatchError, match="rank 1 got checkpoint-2, and rank 0 none"):
            train(None, second)

    on_ranks(2, body, tmp_path)


def test_checkpoints_of_others_resume_with_a_warning_and_damaged_ones_do_not(runs, tmp_path):
    def body(comm):
        ways = [None, *(RUNS[name][0] for name in ("int8", "Sharded", "DiLoCo")), None]
        found = [None, "no state of pycoll's", "a DistributedOptimizer", "a ShardedOptimizer", None]
        for steps, (ours, words) in enumerate(zip(ways, found, strict=True), start=1):
            trainer = runs.trainer(tmp_path, ours, max_steps=steps, save_steps=1)
            with pytest.warns(RuntimeWarning, match=words) if words else runs.no_loss():
                trainer.train(resume_from_checkpoint=steps > 1)
            assert {int(state["step"]) for state in trainer.optimizer.state.values()} == {steps}
            comm.barrier()
        file = tmp_path / "checkpoint-2" / "pycoll-1-of-2.pt"
        if comm.rank == 0:
            file.write_bytes(file.read_bytes()[:100])
        comm.barrier()
        with pytest.raises(pycoll.InvalidArgument, match=r"rank 1 wanted the state in .*pycoll-1-of-2\.pt, got"):
            runs.trainer(tmp_path, ways[1]).train(resume_from_checkpoint=str(file.parent))

    on_ranks(2, body, tmp_path)


def test_refusals_say_what_to_do(runs, tmp_path):
    def body(comm):
        distribute = pycoll.transformers.distribute
        model = runs.model()
        optimizer = pycoll.DistributedOptimizer(runs.adamw(model), model.named_parameters(), comm)
        given = runs.trainer(tmp_path, None, given=(model, optimizer))
        for words, call in {
            "wanted a transformers.Trainer": lambda: distribute(model),
            "a codec is passed as codec=": lambda: distribute(given, "int8"),
            "has a DistributedOptimizer already": lambda: distribute(given, codec="int8"),
            "distributed already": lambda: distribute(runs.trainer(tmp_path, {})),
            "of type AdamW, wanted a Distr": runs.trainer(tmp_path, {"optimizer": lambda own, *_: own}).train,
        }.items():
            with pytest.raises(pycoll.InvalidArgument, match=words):
                call()
        advice = r"call pycoll\.transformers\.distribute\(trainer\)"
        with pytest.raises(pycoll.Error, match=advice):
            given.train()
        with pytest.raises(pycoll.InvalidArgument, match="before its first train"):
            distribute(given)

    on_ranks(2, body, tmp_path)


def test_ranks_that_trainer_does_not_know_of_are_refused(runs, tmp_path):
    def body(comm):
        with pytest.raises(pycoll.InvalidArgument, match="use_cpu=True"):
            runs.trainer(tmp_path, {}).train()

    run_group(2, body, heartbeat=30)


def test_pycoll_does_not_import_transformers():
    program = (
        "import pycoll, sys; [getattr(pycoll, name) for name in dir(pycoll)]; print('transformers' in sys.modules)"
    )
    assert subprocess.run([sys.executable, "-c", program], capture_output=True, timeout=300).stdout == b"False\n"


@pytest.mark.campaign
def test_the_example_fine_tunes_distilgpt2(tmp_path):
    import huggingface_hub

    try:
        for file in ("config.json", "model.safetensors"):
            huggingface_hub.hf_hub_download("distilbert/distilgpt2", file)
    except OSError as error:
        pytest.skip(f"the hub cannot be reached: {error}")
    options = f"--codec int8 --steps 2 --batch 1 --context 64 --held-out 4 --output {tmp_path}"
    done = run_ranks("-m", 2, "python", ["pycoll.cli", "run", "-n", "2", str(EXAMPLE), *options.split()], timeout=540)
    assert done.ok, done
    before, after = map(float, re.search(r"2 ranks: held-out loss (\S+) before, (\S+) after", done.stdout).groups())
    assert 1 < after < before < 7
    (tmp_path / "model.safetensors").unlink()  # It is there, and too large to keep.


@pytest.mark.filterwarnings("error::RuntimeWarning")
@pytest.mark.parametrize("release", folders_with("trainer"), ids=lambda folder: folder.name)
def test_the_checkpoints_of_a_release_go_on(release, tmp_path):
    trainer = importlib.import_module("released.trainer")

    def body(comm):
        for sample in sorted((release / "trainer").iterdir()):
            later = trainer.run(sample.name, tmp_path / sample.name, sample)
            start, wanted = trainer.saved_parameters(sample), torch.load(sample / "later.pt")
            workloads.assert_goes_on(release, f"trainer-{sample.name}", start, later, wanted)

    on_ranks(2, body, tmp_path)
