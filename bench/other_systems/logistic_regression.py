"""examples/logistic.py beside scikit-learn, on a generated libsvm file with a million sparse features.

    python bench/run.py logistic_regression --json out/logistic.json

Features are drawn by a power law, as words are. Each time is that of a whole process, which also reads the file. The
objectives are computed here, from the saved coefficients. The exit code is 1 if a target is missed.

{"schema": "pycoll-logistic/1", "environment", "settings", "results": [{"penalty", "system", "seconds", "peak MiB",
 "objective"}]}
"""

import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import numpy as np
import sklearn
from harness import machine
from harness.command import parser_with_json
from harness.document import save
from harness.targets import Targets
from scipy import sparse
from sklearn.datasets import dump_svmlight_file
from sklearn.preprocessing import StandardScaler
from tabulate import tabulate

EXAMPLE = Path(__file__).parents[2] / "examples" / "logistic.py"
# Its arguments are the data, the output, the penalty, the solver and the tolerance.
PEER = """
import sys, numpy as np
from sklearn.datasets import load_svmlight_file
from sklearn.linear_model import LogisticRegression
from sklearn.preprocessing import StandardScaler
x, y = load_svmlight_file(sys.argv[1], zero_based=False)
scale = StandardScaler(with_mean=False).fit(x).scale_ if sys.argv[3] == "standardized" else np.ones(x.shape[1])
x.data /= scale[x.indices]
model = LogisticRegression(solver=sys.argv[4], tol=float(sys.argv[5]), max_iter=10_000).fit(x, y)
np.savetxt(sys.argv[2], np.append(model.coef_ / scale, model.intercept_))
"""
# A child's peak begins at its parent's size, so a small process starts each command.
METER = """
import resource, subprocess, sys
subprocess.run(sys.argv[1:], stdout=subprocess.DEVNULL, check=True)
print(resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss)
"""
DEFAULTS, CONVERGED = "scikit-learn, defaults", "scikit-learn, newton-cg to 1e-10"


def generate(rows: int, features: int, per_row: int) -> tuple[Any, np.ndarray]:
    numbers = np.random.default_rng(0)
    columns = (features ** numbers.random(rows * per_row)).astype(np.int32) - 1
    columns[0] = features - 1
    places = np.repeat(np.arange(rows, dtype=np.int32), per_row), columns
    x = sparse.csr_matrix((numbers.integers(1, 5, rows * per_row) / 4, places), (rows, features))
    scores = x @ numbers.standard_normal(features)
    return x, np.where(scores - np.median(scores) + numbers.logistic(size=rows) > 0, 1, -1)


def timed(command: list[Any]) -> tuple[float, float]:
    """Its seconds, and the peak MiB of its largest process."""
    begin = time.perf_counter()
    environment = os.environ | {"OMP_NUM_THREADS": "1"}
    peak = subprocess.check_output([sys.executable, "-c", METER, sys.executable, *map(str, command)], env=environment)
    return time.perf_counter() - begin, int(peak) / 1024


def measure(penalty: str, x: Any, y: np.ndarray, data: Path, runs: int) -> dict[str, dict[str, Any]]:
    model, is_raw = data.with_name("model.txt"), penalty == "raw"
    ours = [EXAMPLE, "--file", data, "--save", model, *["--no-standardize"] * is_raw]
    commands = {
        DEFAULTS: ["-c", PEER, data, model, penalty, "lbfgs", 1e-4],
        CONVERGED: ["-c", PEER, data, model, penalty, "newton-cg", 1e-10],
        "1 rank": ours,
        "4 ranks": ["-m", "pycoll.cli", "run", "-q", "-n", 4, *ours],
    }
    scale = 1 if is_raw else StandardScaler(with_mean=False).fit(x).scale_
    found: dict[str, list[tuple[float, ...]]] = {name: [] for name in commands}
    for _ in range(runs):
        for name, command in commands.items():
            cost, w = timed(command), np.loadtxt(model)
            loss = np.logaddexp(0, -y * (x @ w[:-1] + w[-1])).sum()
            found[name].append((*cost, loss + np.square(w[:-1] * scale).sum() / 2))
    keys = "seconds", "peak MiB", "objective"
    return {
        name: {"penalty": penalty, "system": name}
        | dict(zip(keys, map(statistics.median, zip(*rows, strict=True)), strict=True))
        for name, rows in found.items()
    }


def main() -> None:
    parser, targets, results = parser_with_json(__doc__), Targets(), []
    for name, default in ("rows", 100_000), ("features", 1_000_000), ("per-row", 50), ("runs", 3):
        parser.add_argument(f"--{name}", type=int, default=default, help="default: %(default)s")
    args = parser.parse_args()
    x, y = generate(args.rows, args.features, args.per_row)
    with tempfile.TemporaryDirectory() as folder:
        dump_svmlight_file(x, y, str(data := Path(folder, "data.libsvm")), zero_based=False)
        for penalty in "standardized", "raw":
            results += (rows := measure(penalty, x, y, data, args.runs)).values()
            for name in "1 rank", "4 ranks":
                distance = abs(rows[name]["objective"] / rows[CONVERGED]["objective"] - 1)
                targets.check(f"{penalty}, {name}: millionths from scikit-learn's objective", 1e6 * distance, most=100)
            ratio = rows["1 rank"]["seconds"] / rows[DEFAULTS]["seconds"]
            targets.check(f"{penalty}, 1 rank: times the seconds of scikit-learn's defaults", ratio, most=2)
    print(tabulate(results, "keys", floatfmt=("", "", ".1f", ".0f", ".8g")))
    settings = {"rows": args.rows, "features": args.features, "nonzeros": int(x.nnz), "runs": args.runs}
    environment = machine.summary() | {"scikit-learn": sklearn.__version__}
    save(args.json, "pycoll-logistic/1", environment, settings=settings, results=results)
    targets.exit()
