"""Logistic regression with two or more classes, on a libsvm or CSV file of which every rank reads a part.

    pycoll run -n 2 examples/logistic.py --save out/model.txt --verify
    python examples/logistic.py --model out/model.txt --predictions out/labels.txt

--file names a file or a folder that all ranks can read; without it, scikit-learn's breast cancer data are written to
one. A rank reads the lines that begin in its range of bytes. logistic_files.py does that, and needs fsspec.

The objective is the sum of all lines' losses plus l2 / 2 times the squared coefficients, without the intercepts. As in
Spark, the penalty is on the coefficients of standardized features, unless you pass --no-standardize. Rank 0 runs
SciPy's trust-region Newton method. For each gradient and Hessian-vector product, it broadcasts a vector, and a `reduce`
adds up the ranks' results.

The saved model is a table for `numpy.loadtxt`: a row for each feature, and the intercepts last. It applies to the raw
features: the scores are `x @ w[:-1] + w[-1]`. Two classes have one column, and a positive score means the larger label.
More have a column each, and the highest score wins. The first line, a comment, lists the labels.
A table of more than 2^28 numbers has only the rows of the features in use, each with its column's number first.

Spark averages the loss, so for n samples --l2 is about n times its regParam, at elasticNetParam=0. With
--no-standardize, --l2 is 1 / C of scikit-learn's LogisticRegression.

In a libsvm file, only the features in use take memory. A saved model remembers whether indices count from 0 or 1.
In a CSV file, commas, semicolons, tabs or | separate numeric features, and decimal commas need semicolons. A title, a
header, a row of units, trailing separators and pandas's index are skipped. Labels are numbers or text, and a file for
--model needs their column too. --predictions and --probabilities write a line for each sample, in the order of the
files' names and lines.
"""

import argparse
import sys
import time
from pathlib import Path

import numpy as np
from scipy import optimize, sparse, special

import pycoll
from pycoll import mapreduce

sys.path.insert(0, str(Path(__file__).parent))  # runpy does not.
from logistic_files import Model, first_bad_line, load, read, save

SAMPLE = Path("out/breast_cancer.libsvm")
GRADIENT, HESSIAN, STOP = range(3)


def write(path):
    """569 tumours with 30 measures each."""
    from sklearn.datasets import dump_svmlight_file, load_breast_cancer

    path.parent.mkdir(parents=True, exist_ok=True)
    dump_svmlight_file(*load_breast_cancer(return_X_y=True), str(path), zero_based=False)


# ---- The data


def union(comm, values):
    return np.unique(np.concatenate(comm.allgather_object(np.unique(values))))


def as_numbers(comm, labels):
    """A CSV file's labels stay text unless all are numbers."""
    try:
        numbers = labels.astype(float)
    except ValueError:
        numbers = None
    return numbers if all(comm.allgather_object(numbers is not None)) else labels.astype(str)


def count_from(comm, path, x, given, model):
    """Makes the first index of a libsvm file the column 0, and returns that index with the matrix."""
    has_zero = any(comm.allgather_object(bool((x.indices == 0).any())))
    base = given if given is not None else model.about.get("index_base", 1) if model else int(not has_zero)
    if base and has_zero:
        why = "but --index-base is 1" if given else "but the model's file counted from 1"
        advice = "" if given else "; pass --index-base 0, and if that file counts from 0 too, first train again with it"
        raise first_bad_line(path, lambda _, indices, __: 0 in indices and f"has the index 0, {why}{advice}")
    return base, sparse.csr_array((x.data, x.indices - base, x.indptr), (x.shape[0], x.shape[1] - base))


def classes_of(comm, path, labels, table):
    classes = union(comm, labels)
    if len(classes) == 1:
        raise ValueError(f"{path}: all labels are {text_of(classes[0])}, wanted two different ones")
    if len(classes) > 2 and classes.dtype.kind == "f" and (odd := classes[classes % 1 != 0]).size:
        if table:
            raise ValueError(f"{path} has the label {odd[0]:g}, wanted a class; --target names the labels' column")
        raise first_bad_line(path, lambda label, *_: label % 1 and f"has the label {label:g}, wanted a class number")
    return classes


def text_of(label):
    return label if isinstance(label, str) else f"{label:.17g}"


def with_columns(x, columns):
    """Only these columns. Features that no line has then take no memory."""
    places = np.searchsorted(columns, x.indices)
    is_kept = np.append(columns, -1)[places] == x.indices
    if is_kept.all():
        return sparse.csr_array((x.data, places, x.indptr), (x.shape[0], len(columns)))
    ends = np.append(0, np.cumsum(is_kept))[x.indptr]
    return sparse.csr_array((x.data[is_kept], places[is_kept], ends), (x.shape[0], len(columns)))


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
    """The model, on all ranks."""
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
    return Model(columns, comm.broadcast(w), x.shape[1], classes)


# ---- The model


def convert(comm, path, model, x, labels, count):
    """A model of version 1 gets its classes, and coefficients for the raw features."""
    model.classes = union(comm, labels)
    if len(model.classes) != max(model.w.shape[1], 2):
        raise ValueError(f"{path}: wanted a file of --save for {len(model.classes)} labels")
    if comm.rank == 0:
        print(f"{path} is of an earlier release, and is right only if --file is the file that it was trained on")
    mean, deviation = moments(comm, with_columns(x, model.columns), count)
    model.w[:-1] /= deviation[:, None]
    model.w[-1] -= mean @ model.w[:-1]


def check_columns(path, table, model):
    """Of a CSV file."""
    names = [table.names[i] for i in table.features]
    wanted = model.about.get("features", names) if table.has_header else names
    if "features" in model.about and len(names) != model.width:
        raise ValueError(f"{path} has {len(names)} features beside its labels, but the model {model.width}")
    for name, own in zip(names, wanted, strict=False):
        if name != own:
            raise ValueError(f"{path} has the column {name!r} where the model has {own!r}")


def probabilities(scores):
    """A column for each class."""
    return special.softmax(scores, 1) if scores.shape[1] > 1 else special.expit(np.hstack([-scores, scores]))


def verify(path, l2, w, standardize=True):
    """As difference(), for a saved table and a libsvm file that scikit-learn reads itself."""
    return difference(*read_by_scikit_learn(path, "auto"), l2, w, standardize)


def read_by_scikit_learn(path, zero_based):
    from sklearn.datasets import load_svmlight_files

    try:
        files = [split.path for split in mapreduce.libsvm(path).splits(sys.maxsize)]
        parts = load_svmlight_files(files, zero_based=zero_based)
    except ValueError as error:
        raise ValueError(f"{path}: scikit-learn cannot read it for --verify: {error}") from None
    return sparse.vstack(parts[::2], "csr"), np.concatenate(parts[1::2])


def difference(x, y, l2, w, standardize):
    """The largest difference from scikit-learn's coefficients, which another method fits.

    With `standardize`, they are those of the standardized features.
    """
    from sklearn.linear_model import LogisticRegression
    from sklearn.preprocessing import StandardScaler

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
    parser = argparse.ArgumentParser(description="Logistic regression on a libsvm or CSV file, partitioned over ranks.")
    add = parser.add_argument
    add("--file", type=Path, help=f"libsvm or CSV, or a folder of such files (default: {SAMPLE})")
    add("--target", metavar="COLUMN", help="a CSV file's labels (default: label, target, class or y, or else the last)")
    add("--index-base", type=int, choices=(0, 1), help="a libsvm file's first index (default: 0 if it has that, or 1)")
    add("--l2", type=float, default=1.0, help="weight of the squared coefficients: 1 / C of scikit-learn (1)")
    add("--no-standardize", dest="standardize", action="store_false", help="penalize the raw features' coefficients")
    add("--save", type=Path, metavar="FILE", help="write the raw features' coefficients, the intercept last")
    add("--model", type=Path, metavar="FILE", help="apply this saved model to --file, instead of training")
    add("--predictions", type=Path, metavar="FILE", help="write the predicted label of each sample")
    add("--probabilities", type=Path, metavar="FILE", help="write each sample's probabilities, a column for each label")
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
        samples, model = read(path, comm.rank, comm.size, arguments.target), arguments.model and load(arguments.model)
        x, table, labels = samples.x, samples.table, as_numbers(comm, samples.labels)
        shares, widths = np.array(comm.allgather_object(x.shape)).T
        if not (count := shares.sum()):
            raise ValueError(f"{path}: it has no samples")
        x.resize(x.shape[0], widths.max())
        base, x = (0, x) if table else count_from(comm, path, x, arguments.index_base, model)
        if comm.rank == 0:
            print(f"{count} lines, {x.shape[1]} features over {comm.size} ranks: {' '.join(map(str, shares))} lines")
            print(f"the labels are column {table.names[table.label]!r}" if table else f"indices count from {base}")
        if not model:
            model = train(comm, x, labels, classes_of(comm, path, labels, table), count, arguments)
            if table and table.has_header:
                model.about["features"] = [table.names[i] for i in table.features]
            elif not (table or base):
                model.about["index_base"] = 0
        elif model.classes is None:
            convert(comm, arguments.model, model, x, labels, count)
        elif table:
            check_columns(path, table, model)
        scores = with_columns(x, model.columns) @ model.w[:-1] + model.w[-1]
        predicted = model.classes[scores.argmax(1) if len(model.classes) > 2 else (scores[:, 0] > 0).astype(int)]
        right = comm.allreduce(np.array([np.sum(predicted == labels)]))[0]
        wanted = (predicted, arguments.predictions), (scores, arguments.probabilities)
        predicted, scores = (comm.gather_object(own if file else None) for own, file in wanted)
        whole, rank = comm.gather_object((x, labels) if table and arguments.verify else None), comm.rank
    if rank == 0:
        print(f"{right} of {count} lines on the right side, {right / count:.2%}")
        if arguments.save:
            save(arguments.save, model)
        if arguments.predictions:
            np.savetxt(arguments.predictions, list(map(text_of, np.concatenate(predicted))), "%s")
        if arguments.probabilities:
            header = " ".join(map(text_of, model.classes))
            np.savetxt(arguments.probabilities, probabilities(np.concatenate(scores)), "%.17g", header=header)
        if arguments.verify:
            if table:
                x, y = sparse.vstack([x for x, _ in whole], "csr"), np.concatenate([y for _, y in whole])
            else:
                x, y = read_by_scikit_learn(path, not base)
            found = difference(with_columns(x, model.columns), y, arguments.l2, model.w, arguments.standardize)
            print(f"largest difference from scikit-learn's coefficients: {found:.1e}")
            sys.exit(bool(found >= 1e-4))


if __name__ == "__main__":
    main()
