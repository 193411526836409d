"""Logistic regression on a sparse libsvm file with two or more classes, of which every rank reads a part.

    pycoll run -n 2 examples/logistic.py --save out/model.txt --verify
    python examples/logistic.py --model out/model.txt --predictions out/labels.txt

--file names a file that all ranks can read; without it, scikit-learn's breast cancer data are written to one. A rank
reads the lines that begin in its range of bytes, by `mapreduce.libsvm`, which needs fsspec.

The objective is the sum of all lines' losses plus l2 / 2 times the squared coefficients, without the intercepts. As in
Spark, the penalty is on the coefficients of standardized features, unless you pass --no-standardize. Rank 0 runs
SciPy's trust-region Newton method. For each gradient and Hessian-vector product, it broadcasts a vector, and a `reduce`
adds up the ranks' results.

The saved model is a table for `numpy.loadtxt`: a row for each feature, and the intercepts last. It applies to the raw
features: the scores are `x @ w[:-1] + w[-1]`. Two classes have one column, and a positive score means the larger label.
More have a column each, and the highest score wins. The first line, a comment, lists the labels.
"""

import argparse
import gzip
import json
import sys
import time
from pathlib import Path

import numpy as np
from scipy import optimize, sparse, special

import pycoll
from pycoll import mapreduce

SAMPLE = Path("out/breast_cancer.libsvm")
VERSION = 2  # Version 1 has no first line, and its coefficients are those of standardized features.
MOST_FEATURES = 2**31 - 1
BLOCKS = {"block": 1 << 20, "most": 1 << 28}
GRADIENT, HESSIAN, STOP = range(3)


def write(path):
    """569 tumours with 30 measures each."""
    from sklearn.datasets import dump_svmlight_file, load_breast_cancer

    path.parent.mkdir(parents=True, exist_ok=True)
    dump_svmlight_file(*load_breast_cancer(return_X_y=True), str(path), zero_based=False)


# ---- The data


def read(path, part, parts):
    """The labels and sparse features of the lines whose first byte is in range `part` of `parts` of the file."""
    source, blocks = mapreduce.libsvm(path), [([], [], np.empty(0, int), [])]
    nbytes = sum(split.nbytes for split in source.splits())
    for split in source.splits(-(-nbytes // parts))[part::parts]:  # a compressed file is one split
        for samples in filter(None, map(list, source.read(split, **BLOCKS))):
            labels, indices, values = zip(*samples, strict=True)
            blocks.append((labels, list(map(len, indices)), np.concatenate(indices), np.concatenate(values)))
    labels, lengths, indices, values = map(np.concatenate, zip(*blocks, strict=True))
    if flaw_of(labels, indices, values):
        raise first_bad_line(path, flaw_of)
    shape = len(labels), indices.max(initial=0)
    x = sparse.csr_array((values, indices - 1, np.append(0, np.cumsum(lengths, dtype=int))), shape)
    if not x.has_canonical_format:  # Of a feature that a line has twice, the last value holds.
        places = np.stack([np.repeat(np.arange(len(labels)), lengths.astype(int)), x.indices])[:, ::-1]
        places, last = np.unique(places, axis=1, return_index=True)
        x = sparse.csr_array((values[::-1][last], tuple(places)), shape)
    return labels, x


def flaw_of(label, indices, values):
    if not (np.isfinite(label).all() and np.isfinite(values).all()):
        return "has a NaN or an infinity, wanted finite numbers"
    if indices.min(initial=1) < 1 or indices.max(initial=1) > MOST_FEATURES:
        return f"has a column out of range: columns must count from 1, up to {MOST_FEATURES}"
    return ""


def first_bad_line(path, flaw_of):
    """Reads the file again, since a rank does not know how many lines come before its own."""
    samples, text = mapreduce.libsvm(path), mapreduce.text(path)
    for split in samples.splits(sys.maxsize):
        lines = enumerate((line for block in text.read(split, **BLOCKS) for line in block), 1)
        numbers = (number for number, line in lines if line.partition("#")[0].split())
        for number, sample in zip(numbers, (s for block in samples.read(split, **BLOCKS) for s in block), strict=True):
            if flaw := flaw_of(*sample):
                return ValueError(f"{split.url}: line {number} {flaw}")
    return ValueError(f"{path}: it has changed while it was read")


def union(comm, values):
    return np.unique(np.concatenate(comm.allgather_object(np.unique(values))))


def classes_of(comm, path, labels):
    classes = union(comm, labels)
    if len(classes) == 1:
        raise ValueError(f"{path}: all labels are {classes[0]:g}, wanted two different ones")
    if len(classes) > 2 and (classes % 1).any():
        raise first_bad_line(path, lambda label, *_: label % 1 and f"has the label {label:g}, wanted a class number")
    return classes


def with_columns(x, columns):
    """Only these columns, which include all that have a value. Features that no line has then take no memory."""
    return sparse.csr_array((x.data, np.searchsorted(columns, x.indices), x.indptr), (x.shape[0], len(columns)))


def moments(comm, x, count):
    """Each column's mean and deviation over the lines of all ranks. A constant one gets the deviation 1."""

    def total(values):
        return comm.allreduce(np.bincount(x.indices, values, x.shape[1]).astype(float))

    mean = total(x.data) / count
    squares = total((x.data - mean[x.indices]) ** 2) + (count - total(None)) * mean**2
    deviation = np.sqrt(squares / count)
    return mean, np.where(deviation > 1e-12 * abs(mean), deviation, 1)


# ---- Training


class Loss:
    """The sum over the lines of all ranks, for raw coefficients w. Rank 0 calls ask(), and the others serve()."""

    def __init__(self, comm, x, y, classes):
        self.comm, self.x, self.shape = comm, x, (x.shape[1] + 1, classes if classes > 2 else 1)
        self.targets = y[:, None] == np.arange(classes)[-self.shape[1] :]

    def ask(self, what, w):
        """The loss and its gradient at w, or else 0 and the product of w with the Hessian of the last gradient."""
        return self.answer(self.comm.broadcast(np.append(w, what)))

    def serve(self):
        while self.answer(self.comm.broadcast(np.empty(np.prod(self.shape) + 1))):
            pass

    def answer(self, message):
        what, w = message[-1], message[:-1].reshape(self.shape)
        if what == STOP:
            return None
        scores, loss, is_binary = self.x @ w[:-1] + w[-1], 0.0, self.shape[1] == 1
        if what == GRADIENT:
            log_sums = np.logaddexp(0, scores) if is_binary else special.logsumexp(scores, 1, keepdims=True)
            self.p, loss = np.exp(scores - log_sums), (log_sums - (scores * self.targets).sum(1, keepdims=True)).sum()
            slopes = self.p - self.targets
        else:
            slopes = self.p * (scores - (self.p * scores).sum(1, keepdims=True))
        sums = np.concatenate([(self.x.T @ slopes).ravel(), slopes.sum(0), [loss]])
        self.comm.reduce(sums)
        return sums[-1], sums[:-1].reshape(self.shape)


def fit(loss, count, mean, deviation, penalty):
    """Returns w and the objective. penalty: the weight of each squared raw coefficient."""
    # The solver's variables belong to centred features, and are scaled so that the first Hessian has a unit diagonal.
    scale = np.append(count / 4 * deviation**2 + penalty, count / 4)[:, None] ** -0.5
    penalty, last, rounds = np.append(penalty, 0)[:, None], {}, iter(range(sys.maxsize))

    def raw(variables):
        w = variables.reshape(loss.shape) * scale
        w[-1] -= mean @ w[:-1]
        return w

    def with_penalty(what, variables):
        value, slopes = loss.ask(what, w := raw(variables))
        slopes[:-1] -= mean[:, None] * slopes[-1]
        slopes += (pull := penalty * w)
        slopes *= scale
        return value + np.vdot(pull, w) / 2, slopes.ravel()

    def objective(variables):
        value, gradient = with_penalty(GRADIENT, variables)
        last["variables"] = variables.copy()
        print(f"{next(rounds):5}  {value:12.6f}  {abs(gradient).max():12.2e}")
        return value, gradient

    def hessian_times(variables, direction):
        if not np.array_equal(variables, last["variables"]):  # The solver has rejected its last step.
            objective(variables)
        return with_penalty(HESSIAN, direction)[1]

    options = {"gtol": 2e-5 / count**0.5, "initial_trust_radius": count**0.5, "max_trust_radius": 1e12, "maxiter": 200}
    start = np.zeros(np.prod(loss.shape))
    found = optimize.minimize(objective, start, (), "trust-ncg", True, None, hessian_times, options=options)
    loss.ask(STOP, start)
    if not np.linalg.norm(found.jac) <= 1e-3:  # Rounding may end the search a little before its tolerance.
        if penalty.any() or not np.isfinite(found.fun):
            raise ValueError(f"no minimum was found, wanted a larger --l2: {found.message}")
        print("logistic.py: keeping the last model; separable classes have no minimum with --l2 0", file=sys.stderr)
    return raw(found.x), found.fun


def train(comm, x, labels, classes, count, arguments):
    """The table of coefficients, on all ranks."""
    columns = union(comm, x.indices)
    used, begin = with_columns(x, columns), time.perf_counter()
    loss, (mean, deviation) = (
        Loss(comm, used, np.searchsorted(classes, labels), len(classes)),
        moments(comm, used, count),
    )
    if comm.rank == 0:
        print("round          loss      gradient")
        penalty = arguments.l2 * (deviation**2 if arguments.standardize else np.ones_like(deviation))
        w, objective = fit(loss, count, mean, deviation, penalty)
        print(f"objective {objective:.10g} after {time.perf_counter() - begin:.2f} s")
    else:
        loss.serve()
        w = np.empty(loss.shape)
    table = np.zeros((x.shape[1] + 1, loss.shape[1]))
    table[np.append(columns, -1)] = comm.broadcast(w)
    return table


# ---- The model


def save(path, w, classes):
    path.parent.mkdir(parents=True, exist_ok=True)
    np.savetxt(path, w, "%.17g", header=json.dumps({"version": VERSION, "labels": classes.tolist()}))


def load(comm, path, x, labels, count):
    """The coefficients and the classes."""
    try:
        with (gzip.open if path.suffix == ".gz" else open)(path, "rt") as file:  # savetxt compresses by the name.
            first = file.readline()
        about = json.loads(first[1:]) if first.startswith("#") else {"version": 1, "labels": union(comm, labels)}
        if about["version"] > VERSION:
            raise ValueError(f"it has version {about['version']}, wanted at most {VERSION}")
        w, classes = np.loadtxt(path, ndmin=2), np.array(about["labels"], float)
        if len(classes) != max(w.shape[1], 2) or not (w.size and np.isfinite(w).all()):
            raise ValueError(f"it has {w.shape} coefficients for {len(classes)} labels")
    except (KeyError, TypeError, ValueError) as error:
        raise ValueError(f"{path}: wanted a file of --save: {error}") from None
    x.resize(x.shape[0], len(w) - 1)  # A feature that training has not seen has no effect.
    if about["version"] == 1:
        if comm.rank == 0:
            print(f"{path} is of an earlier release, and is right only if --file is the file that it was trained on")
        mean, deviation = moments(comm, x, count)
        w[:-1] /= deviation[:, None]
        w[-1] -= mean @ w[:-1]
    return w, classes


def predict(x, w, classes):
    scores = x @ w[:-1] + w[-1]
    return classes[scores.argmax(1) if len(classes) > 2 else (scores[:, 0] > 0).astype(int)]


def verify(path, l2, w, standardize=True):
    """The largest difference from scikit-learn's coefficients, fitted by another method to what it reads itself.

    With `standardize`, they are those of the standardized features.
    """
    from sklearn.datasets import load_svmlight_file
    from sklearn.linear_model import LogisticRegression
    from sklearn.preprocessing import StandardScaler

    try:
        x, y = load_svmlight_file(str(path), zero_based=False)
    except ValueError as error:
        raise ValueError(f"{path}: scikit-learn cannot read it for --verify: {error}") from None
    is_small = np.prod(x.shape) < 1e7
    scaler = StandardScaler(with_mean=is_small, with_std=standardize)
    x = scaler.fit_transform(x.toarray() if is_small else x)
    solver = "lbfgs" if is_small and standardize else "newton-cg"
    model = LogisticRegression(C=1 / l2, solver=solver, tol=1e-12, max_iter=10_000).fit(x, np.unique(y, False, True)[1])
    w = w.reshape(len(w), -1)
    intercepts = w[-1] + (scaler.mean_ @ w[:-1] if is_small else 0)
    ours = np.vstack([w[:-1] * (scaler.scale_[:, None] if standardize else 1), intercepts])
    return abs(np.vstack([model.coef_.T, model.intercept_]) - ours).max()


def main():
    parser = argparse.ArgumentParser(description="Logistic regression on a libsvm file, partitioned over ranks.")
    add = parser.add_argument
    add("--file", type=Path, help=f"two or more labels; columns from 1 (default: {SAMPLE})")
    add("--l2", type=float, default=1.0, help="weight of the squared coefficients: 1 / C of scikit-learn (1)")
    add("--no-standardize", dest="standardize", action="store_false", help="penalize the raw features' coefficients")
    add("--save", type=Path, metavar="FILE", help="write the raw features' coefficients, the intercept last")
    add("--model", type=Path, metavar="FILE", help="apply this saved model to --file, instead of training")
    add("--predictions", type=Path, metavar="FILE", help="write the predicted label of each sample")
    add("--verify", action="store_true", help="compare with scikit-learn; fails beyond 1e-4")
    arguments = parser.parse_args()
    if not 0 <= arguments.l2 < np.inf or (arguments.verify and not arguments.l2):
        parser.error(f"--l2 is {arguments.l2}, wanted a finite number of at least 0, and above 0 for --verify")
    path = arguments.file or SAMPLE
    try:
        run(path, arguments)
    except (ValueError, OSError, pycoll.Error) as error:
        sys.exit(f"logistic.py: {error}")
    except MemoryError as error:
        sys.exit(f"logistic.py: {path} has too many features or classes: {error}")


def run(path, arguments):
    with pycoll.init() as comm:
        if comm.rank == 0 and not arguments.file and not path.exists():
            write(path)
        comm.barrier()
        labels, x = read(path, comm.rank, comm.size)
        shares, widths = np.array(comm.allgather_object(x.shape)).T
        if not (count := shares.sum()):
            raise ValueError(f"{path}: it has no samples")
        x.resize(x.shape[0], widths.max())
        if comm.rank == 0:
            print(f"{count} lines, {x.shape[1]} features over {comm.size} ranks: {' '.join(map(str, shares))} lines")
        if arguments.model:
            w, classes = load(comm, arguments.model, x, labels, count)
        else:
            classes = classes_of(comm, path, labels)
            w = train(comm, x, labels, classes, count, arguments)
        predicted = predict(x, w, classes)
        right = comm.allreduce(np.array([np.sum(predicted == labels)]))[0]
        predictions, rank = comm.gather_object(predicted if arguments.predictions else None), comm.rank
    if rank == 0:
        print(f"{right} of {count} lines on the right side, {right / count:.2%}")
        if arguments.save:
            save(arguments.save, w, classes)
        if arguments.predictions:
            np.savetxt(arguments.predictions, np.concatenate(predictions), "%.17g")
        if arguments.verify:
            difference = verify(path, arguments.l2, w, arguments.standardize)
            print(f"largest difference from scikit-learn's coefficients: {difference:.1e}")
            sys.exit(bool(difference >= 1e-4))


if __name__ == "__main__":
    main()
