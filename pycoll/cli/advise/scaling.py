"""Predicts how a training job scales with the number of ranks, and prints the tables."""

from collections.abc import Callable, Sequence
from dataclasses import asdict
from itertools import groupby
from typing import Any, NamedTuple

from ...codec import Codec
from ...errors import InvalidArgument
from ..table import table
from . import cost, local_methods, report
from .cost import Group
from .report import DENSE, Row, Training, duration

TREE = "the model ranks tree lower than measurements on emulated hosts do: check with `pycoll tune`"
PAIRWISE = "pairwise needs a connection to every rank; connection setup and CPU time per message are not modelled"


class Prediction(NamedTuple):
    """The predictions for one number of ranks.

    codecs: the codecs that can run on that many ranks.
    refused: the error message for each codec that cannot.
    algorithms: the seconds per step of dense float32 with each allreduce algorithm.
    best: the name of the recommended row.
    """

    group: Group
    codecs: dict[str, Codec]
    refused: dict[str, str]
    rows: list[Row]
    local: list[Row]
    algorithms: dict[str, float]
    best: str

    def row(self, name: str) -> Row | None:
        return next((row for row in (*self.rows, *self.local) if row.name == name), None)

    def fastest(self) -> tuple[str, float]:
        """Returns the fastest algorithm for dense float32 and its seconds.

        The default algorithm is returned unless another is more than 1 % faster.
        """
        default = self.rows[0].algorithm, self.rows[0].seconds
        faster = [each for each in self.algorithms.items() if each[1] < 0.99 * default[1]]
        return min(faster, key=lambda each: each[1], default=default)

    def document(self) -> dict[str, Any]:
        return {
            "ranks": self.group.ranks,
            "group": asdict(self.group),
            "rows": [row._asdict() for row in self.rows],
            "local_rows": [row._asdict() for row in self.local],
            "refused": self.refused,
            "algorithms": self.algorithms,
            "best": self.best,
        }


def predict(training: Training, group: Group) -> Prediction:
    buckets, _, _, speed_of, add, *_ = training
    codecs, refused = {}, {}
    for name, codec in training.codecs.items():
        try:
            cost.compressed(codec, max(buckets, key=lambda bucket: bucket.compressed), group, speed_of[codec], add)
            codecs[name] = codec
        except InvalidArgument as error:
            refused[name] = str(error)
    rows = report.rows_of(training._replace(codecs=codecs), group)
    local = local_methods.local_rows(training, group)

    def seconds_with(algo: str) -> float:
        return cost.total(buckets, lambda bucket: cost.dense(bucket.count, group, add, algo=algo)).seconds

    algorithms = {algo: seconds_with(algo) for algo in cost.algorithms(group)}
    best = report.choice(training, rows, local, group).best
    return Prediction(group, codecs, refused, rows, local, algorithms, best.name)


def notes(prediction: Prediction) -> list[str]:
    """Returns the notes to print below the table for one world size: codecs that cannot run, and a faster algorithm."""
    name, seconds = prediction.fastest()
    lines = [f"{codec} does not run: {why}" for codec, why in prediction.refused.items()]
    if seconds < prediction.rows[0].seconds:
        lines.append(f'{DENSE} is predicted to take {duration(seconds)} with algo="{name}"')
        lines += [PAIRWISE] * (name == "pairwise") + [TREE] * (prediction.rows[0].algorithm == "tree")
    return lines


def names_of(predictions: Sequence[Prediction]) -> list[str]:
    return list(dict.fromkeys(row.name for each in predictions for row in (*each.rows, *each.local)))


def show(training: Training, predictions: Sequence[Prediction], origin: str, assumed: Sequence[str]) -> None:
    """Prints tables of step time, efficiency and algorithms, with a column for each number of ranks."""
    print(f"{report.workload_line(training.buckets)}, {duration(training.compute)} of compute per step")
    print(report.link_line(predictions[-1].group, origin))
    if assumed:
        print(f"assumed defaults: {' '.join(assumed)}")

    def lines(cell: Callable[[Row], str]) -> list[list[str]]:
        return [
            [name, *(cell(row) if (row := each.row(name)) else "-" for each in predictions)]
            for name in names_of(predictions)
        ]

    def show_table(title: str, cells: list[list[str]]) -> None:
        titles = [title, *(f"{each.group.ranks:,} ranks" for each in predictions)]
        print(f"\n{table(titles, cells, '<' + '>' * len(predictions))}")

    fastest = [each.fastest() for each in predictions]
    show_table("predicted step time", lines(lambda row: duration(training.step(row))))
    show_table("predicted efficiency", lines(lambda row: f"{training.efficiency(row):.0%}"))
    show_table("algorithm that pycoll chooses", lines(lambda row: row.algorithm))
    show_table(
        f"predicted communication, {DENSE}",
        [
            ["by pycoll's choice", *(duration(each.rows[0].seconds) for each in predictions)],
            ["by the best algorithm", *(duration(seconds) for _, seconds in fastest)],
            ["best algorithm", *(name for name, _ in fastest)],
        ],
    )
    print()
    if any(name == "pairwise" != each.rows[0].algorithm for (name, _), each in zip(fastest, predictions, strict=True)):
        print(PAIRWISE)
    if any(name != each.rows[0].algorithm == "tree" for (name, _), each in zip(fastest, predictions, strict=True)):
        print(TREE)
    for name in training.codecs:
        if why := next((each.refused[name] for each in predictions if name in each.refused), None):
            print(f"{name} does not run where there is a dash: {why}")


def recommendation(predictions: Sequence[Prediction]) -> str:
    """Returns a sentence for each range of rank counts that gets the same advice."""
    sentences = []
    for best, stretch in groupby(
        predictions, lambda each: each.best if each.row(each.best) not in each.rows[:2] else ""
    ):
        first, *others = (f"{each.group.ranks:,}" for each in stretch)
        sentences.append(f"Use {best or 'no codec'} at {first}{f' to {others[-1]}' if others else ''} ranks.")
    return "\n".join(
        [*sentences, "Model quality was measured on a few ranks; a codec's error may grow with the world size."]
    )
