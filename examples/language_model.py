"""Trains a small GPT with AdamW in several ways, and shows what each sends and what loss it reaches.

    pycoll run -n 4 examples/language_model.py --plot                       # dense, int8 and SparseLoCo
    pycoll run -n 2 examples/language_model.py --text FOLDER --methods dense "diloco sync_every=30 codec=int4"

A method is "dense", a codec for the gradients, or "sparseloco", "diloco" or "localsgd". Words such as sync_every=8 are
its arguments; lr=0.004 is the learning rate, and inner=muon takes Muon for the blocks. The text is Python's
documentation (Debian: python3-doc), or else Python's library.
"""

import argparse
import dataclasses
import sys
from pathlib import Path

from gpt import plots
from gpt.methods import Method, learner_of
from gpt.model import HEAD
from gpt.text import read
from gpt.training import Curve, Task, train
from tabulate import tabulate

import pycoll

LR = 4e-3  # the best for dense training of the default model


def main() -> None:
    args, comm = parse(), pycoll.init()
    task = Task(**{field.name: getattr(args, field.name) for field in dataclasses.fields(Task)})
    curves = {}
    try:
        if task.batch % comm.size or task.held_out < comm.size:
            raise ValueError(f"wanted a --batch that {comm.size} ranks divide, and a --held-out sequence for each")
        text, methods = read(args.text), {name: Method.parse(name) for name in args.methods}
        for name, method in methods.items():
            learner = learner_of(comm, method, task.model(args.seed), method.lr or args.lr)
            curves[name] = train(comm, learner, text, task, args.seed)
            learner.close()
    except (OSError, ValueError, pycoll.InvalidArgument) as error:
        sys.exit(f"language_model.py: {error}")
    if comm.rank == 0:
        parameters = sum(parameter.numel() for parameter in task.model(0).parameters())
        title = f"A GPT of {parameters / 1e6:.2f} M parameters on {text.name}, {comm.size} ranks"
        print(f"{title}, {task.steps} steps\n{table(curves)}")
        if args.plot:
            plots.draw(title, panels(curves), args.plot)


def table(curves: dict[str, Curve]) -> str:
    """Each method beside the first."""
    first, rows = next(iter(curves.values())), []
    for name, curve in curves.items():
        loss, sent = curve.loss[-1], curve.sent[-1] or 0
        fewer = f"{(first.sent[-1] or 0) / sent:.1f}" if sent else "–"
        above = f"{loss / first.loss[-1] - 1:+.1%}"
        rows.append([name, f"{loss:.4f}", above, f"{sent / 1e6:.2f}", fewer, f"{curve.seconds[-1]:.1f}"])
    return tabulate(rows, ["", "held-out loss", "above", "MB a rank", "times fewer", "seconds"], disable_numparse=True)


def panels(curves: dict[str, Curve]) -> dict[str, plots.Lines]:
    return {
        "million tokens": {name: ([n / 1e6 for n in c.tokens], c.loss) for name, c in curves.items()},
        "MB sent by a rank": {name: ([(n or 0) / 1e6 for n in c.sent], c.loss) for name, c in curves.items()},
        "seconds": {name: (c.seconds, c.loss) for name, c in curves.items()},
    }


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--text", type=Path, metavar="PATH", help="a file, or a folder of .txt, .md, .rst and .py files")
    add("--methods", nargs="+", default=["dense", "int8", "sparseloco"], help="(dense int8 sparseloco)")
    add("--lr", type=float, default=LR, help=f"the highest learning rate ({LR})")
    add("--seed", type=int, default=0)
    for field in dataclasses.fields(Task):
        add(f"--{field.name.replace('_', '-')}", type=int, default=field.default, help=f"({field.default})")
    add("--plot", type=Path, nargs="?", const=Path("out/language_model.png"), metavar="FILE", help="draw the losses")
    args = parser.parse_args()
    if args.width % HEAD or min(getattr(args, field.name) for field in dataclasses.fields(Task)) < 1:
        parser.error(f"wanted sizes of at least 1, and a --width that is a multiple of {HEAD}")
    return args


if __name__ == "__main__":
    main()
