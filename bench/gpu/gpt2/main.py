"""Trains GPT-2 small on emulated hosts that share a GPU, beside NCCL and torch's hooks. Needs root.

    python bench/run.py gpt2 --json out/gpt2.json                 # all three parts
    python bench/run.py gpt2 --cost elias:2 bf16                  # one part, with some methods
    python bench/run.py gpt2 --json out/gpt2.json --loss auto     # again, beside the other runs of that file

The model trains from scratch on Python source, with bfloat16 autocast, fused AdamW and clipping. Each host gets an
equal share of the multiprocessors through MPS. Without MPS the ranks take turns on the GPU, which is unfair to NCCL.
A run counts only if its held-out loss falls and its replicas agree. pycoll encrypts, as by default, and NCCL does not.

--cost: what each method adds to a step on an unlimited link, over DDP that sends nothing ("silent"). A step's time is
the median of four means of eight steps, so that each has one of SparseLoCo's synchronizations.

--loss: the time to the held-out loss that plain NCCL has after --steps, without start-up of the processes and without
evaluations. A method may take twice as many steps. "auto" is train.py under `pycoll run --codec auto --hosts`, which
really runs on each link, and whose time includes its probes. The peers' times are estimates: their arithmetic does not
depend on the link, so each trains once on an unlimited link, and then a few of its steps are timed on each link.
PowerSGD's two first steps count as NCCL's, and it gets the faster of its two bucket sizes.

--graph-breaks: those of torch.compile on a small model, under plain DDP and under "auto" on the last link.

Methods: silent, nccl, bf16, powersgd:RANK, powersgd:RANK,one-bucket, sparseloco, auto, or a codec for pycoll's hook.
"""

import argparse
import contextlib
import importlib.util
import os
import secrets
import tempfile
from pathlib import Path

from harness import ROOT
from harness.command import exit_on_sigterm, parser_with_json
from harness.hosts import Hosts, missing

# isort: split
import cuda_stand_in
from support.devices import has_cuda_torch

from ..figures import about, fail, skip
from ..mps import Mps
from . import corpus

VARIABLES = {
    "NCCL_SOCKET_IFNAME": "eth0",
    "NCCL_IB_DISABLE": "1",
    "GLOO_SOCKET_IFNAME": "eth0",
    "OMP_NUM_THREADS": "1",
    "PYTORCH_NVML_BASED_CUDA_CHECK": "1",  # A process that has asked CUDA itself can no longer fork.
}


def parse() -> argparse.Namespace:
    parser = parser_with_json(__doc__)
    add = parser.add_argument
    add("--cost", nargs="*", metavar="METHOD", help="measure what these methods, or the usual ones, add to a step")
    add("--loss", nargs="*", metavar="METHOD", help="measure the time of these methods, or the usual ones, to the loss")
    add("--graph-breaks", action="store_true", help="count torch.compile's graph breaks")
    add("--links", nargs="+", default=["10gbit", "1gbit"], metavar="RATE", help="the rates for --loss")
    add("--auto-links", nargs="+", metavar="RATE", help='run "auto" only on these of them')
    add("--hosts", type=int, default=2, help="number of hosts, with one rank each")
    add("--steps", type=int, default=150, help="steps of the dense run")
    add("--batch", type=int, default=8, help="rows of 1,024 tokens on each rank")
    add("--accumulate", type=int, default=1, help="batches in a step")
    add("--corpus", type=Path, default=ROOT / "out" / "gpu" / "corpus", help="folder of the tokens, made if missing")
    add("--tokenizer", default=corpus.TOKENIZER, help="a tokenizer.json, or a model on Hugging Face")
    add("--timeout", type=float, default=180, help="seconds that one run may take")
    add("--tiny", action="store_true", help="smoke test: a tiny model of bytes on the CPU, with Gloo in NCCL's place")
    options = parser.parse_args()
    if options.cost is None and options.loss is None and not options.graph_breaks:
        options.cost, options.loss, options.graph_breaks = [], [], True
    return options


def make_corpus(options: argparse.Namespace, stack: contextlib.ExitStack) -> None:
    if options.tiny:
        options.corpus = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        corpus.make(options.corpus, corpus.byte_tokens, files=60)
    elif not corpus.exists(options.corpus):
        try:
            tokenize = corpus.gpt2_tokens(options.tokenizer)
        except Exception as error:  # The library raises no narrower class.
            skip(f"the tokenizer {options.tokenizer} does not load: {error}")
        corpus.make(options.corpus, tokenize)


def share_gpu(hosts: int, stack: contextlib.ExitStack) -> str:
    """Starts MPS unless the caller has, and returns how the ranks share the GPU."""
    if "CUDA_MPS_PIPE_DIRECTORY" not in os.environ:
        mps = Mps()
        stack.callback(mps.stop)
        if why := mps.start():
            return f"in turns, since {why}"
        os.environ.update(mps.variables)
    os.environ["CUDA_MPS_ACTIVE_THREAD_PERCENTAGE"] = str(100 // hosts)
    return "by MPS"


def main() -> None:
    options = parse()
    if not (importlib.util.find_spec("torch") if options.tiny else cuda_stand_in.has_gpu() and has_cuda_torch()):
        skip("no torch with a GPU")
    if why := missing():
        skip(why)
    exit_on_sigterm()
    os.environ.update(VARIABLES | {"PYCOLL_SECRET": secrets.token_hex()} | dict(os.environ))
    from .parts import Parts  # It imports torch, which reads those variables.

    with contextlib.ExitStack() as stack:
        make_corpus(options, stack)
        sharing = "not at all" if options.tiny else share_gpu(options.hosts, stack)
        about(hosts_share_the_gpu=sharing)
        parts = Parts(options, stack.enter_context(Hosts(options.hosts)), {"hosts_share_the_gpu": sharing})
        if options.cost is not None:
            parts.cost(options.cost)
        if options.loss is not None:
            parts.loss(options.loss)
        if options.graph_breaks:
            parts.graph_breaks()
    if parts.failures:
        fail("; ".join(parts.failures))


if __name__ == "__main__":
    main()
