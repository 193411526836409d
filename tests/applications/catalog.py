"""The scripts, and how each is started."""

from dataclasses import dataclass

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"


@dataclass(frozen=True)
class Application:
    """launcher: "torchrun", "pycoll", or, where the script starts its own ranks, "python" or "ray".

    quick: it also runs with the oldest supported torch.
    roundings: how many float32 roundings of the largest element a result may be from Gloo's. A sum of two terms is
    the same in either order, so groups of two ranks get none.
    """

    command: str
    launcher: str = "torchrun"
    ranks: int = 2
    quick: bool = False
    roundings: int = 0


APPLICATIONS = {
    "trainer": Application("trainer.py", quick=True),
    "trainer-compiled": Application("trainer.py --compile"),
    "accelerate": Application("accelerate_loop.py", quick=True),
    "lightning": Application("lightning_fit.py", "python", quick=True),
    "deepspeed": Application("deepspeed_zero3.py"),
    "ray-train": Application("ray_train.py", "ray"),
    "ray-collective": Application("ray_collective.py", "ray", quick=True),
    # The model has 9 heads, hence 3 ranks. Each of its 30 layers has 2 sums of 3 terms.
    "generate": Application(f"generate.py {MODEL}", ranks=3, roundings=30 * 2 * 2),
    "pipeline-tensor": Application("pipeline_tensor.py", "pycoll", ranks=4, quick=True),
}
