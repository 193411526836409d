"""examples/logistic.py: what it reads, what it fits, and what it saves."""

import runpy
import sys
from pathlib import Path

import numpy as np
import pytest
from support.launch import run_ranks

datasets = pytest.importorskip("sklearn.datasets")
pytest.importorskip("fsspec")
from scipy import sparse  # noqa: E402

EXAMPLE = Path(__file__).parents[2] / "examples" / "logistic.py"
LOGISTIC = runpy.run_path(str(EXAMPLE))


@pytest.fixture
def main(monkeypatch, capsys):
    def run(*words):
        monkeypatch.setattr(sys, "argv", ["logistic.py", *map(str, words)])
        LOGISTIC["main"]()
        return capsys.readouterr().out

    return run


def dump(path, labels, seed=0):
    """Sparse features of very different sizes, of which the last is in no line."""
    numbers = np.random.default_rng(seed)
    y = numbers.integers(len(labels), size=300)
    x = (
        (numbers.random((300, 12)) < 0.8)
        * (3 + numbers.standard_normal((300, 12)) + np.eye(12)[y] * 4)
        * 2.0 ** np.arange(12)
    )
    x[:, 5] = 0
    datasets.dump_svmlight_file(sparse.csr_matrix(x), np.array(labels)[y], str(path), zero_based=False)
    return x, np.array(labels)[y]


def test_it_reads_every_line_once(tmp_path):
    path = tmp_path / "small"
    path.write_text("1 3:9 1:0.5 3:2 # a comment\n\n-1 2:-1e-3\n# nothing else\n1\n-1 1:1 2:2 3:3")
    for parts in range(1, path.stat().st_size + 3):
        labels, shares = zip(*(LOGISTIC["read"](path, part, parts) for part in range(parts)), strict=True)
        for share in shares:
            share.resize(share.shape[0], 3)
        assert np.concatenate(labels).tolist() == [1, -1, 1, -1]
        assert sparse.vstack(shares).toarray().tolist() == [[0.5, 0, 2], [0, -1e-3, 0], [0, 0, 0], [1, 2, 3]]


@pytest.mark.parametrize("line", ["1 0:0.5", "1 1:nan", "inf 1:1", "1 1:x", "1 1", "0.5 1:1"])
def test_a_bad_row_is_named(tmp_path, main, line):
    (tmp_path / "data").write_text(f"0 1:1\n\n# a comment\n1 2:1\n{line}\n2 1:3\n")
    with pytest.raises(SystemExit, match=r"data.*line 5"):
        main("--file", tmp_path / "data")


@pytest.mark.parametrize("standardize", [True, False])
@pytest.mark.parametrize("labels", [(-1, 1), (2, 5, 7)])
def test_the_saved_model_is_scikit_learn_s_and_predicts_from_raw_features(tmp_path, main, labels, standardize):
    data, model, predicted = (tmp_path / name for name in ("data", "model", "predicted"))
    dump(data, labels)
    main("--file", data, "--l2", 3, "--save", model, *["--no-standardize"] * (not standardize))
    w = np.loadtxt(model)
    assert LOGISTIC["verify"](data, 3, w, standardize) < 1e-4 < LOGISTIC["verify"](data, 2, w, standardize)
    x, y = dump(data, labels, seed=1)
    with data.open("a") as file:
        file.write(f"{labels[0]} 99:1\n")
    main("--file", data, "--model", model, "--predictions", predicted)
    scores = x @ w[:-1] + w[-1]
    wanted = np.array(labels)[scores.argmax(1) if len(labels) > 2 else (scores > 0).astype(int)]
    assert (np.loadtxt(predicted)[:-1] == wanted).all() and (wanted == y).mean() > 0.6


def test_a_file_of_an_earlier_release_opens(tmp_path, main):
    """It has the coefficients of standardized features, and no first line."""
    (tmp_path / "data").write_text("0 1:100\n0 1:110\n1 1:130\n1 1:140\n")
    (tmp_path / "old").write_text("1.006594314873546399e+00\n0.000000000000000000e+00\n")
    printed = main("--file", tmp_path / "data", "--model", tmp_path / "old", "--save", tmp_path / "new")
    assert "earlier release" in printed and "4 of 4 lines" in printed
    assert np.loadtxt(tmp_path / "new") == pytest.approx(np.array([1, -120]) * 1.0065943 / 250**0.5)


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ('# {"version": 2, "labels": [3.0, 4.0]}\n0.5\n-60\n', ""),
        ('# {"version": 3, "labels": [3.0, 4.0]}\n0.5\n-60\n', "version 3"),
        ('# {"version": 2, "labels": [3.0, 4.0, 5.0]}\n0.5\n-60\n', "for 3 labels"),
        ("# a model\n0.5\n-60\n", "wanted a file of --save"),
    ],
)
def test_version_2_opens_and_others_are_refused(tmp_path, main, text, words):
    (tmp_path / "data").write_text("3 1:100\n4 1:140\n")
    (tmp_path / "model").write_text(text)
    if words:
        with pytest.raises(SystemExit, match=words):
            main("--file", tmp_path / "data", "--model", tmp_path / "model")
    else:
        assert "2 of 2 lines" in main("--file", tmp_path / "data", "--model", tmp_path / "model")


@pytest.mark.extended
def test_ranks_without_a_line_or_a_class_take_part(tmp_path):
    (tmp_path / "data").write_text(f"0 1:1 # {'.' * 200}\n1 2:1 5000000:1\n2 3:1\n")
    run = run_ranks(EXAMPLE, 3, args=["--file", str(tmp_path / "data")])
    assert run.ok and "1 0 2 lines" in run.stdout and "3 of 3 lines" in run.stdout, run


def test_separable_data_give_a_model_without_a_penalty(tmp_path, main):
    LOGISTIC["write"](data := tmp_path / "cancer.libsvm")
    main("--file", data, "--l2", 0, "--predictions", tmp_path / "labels")
    assert np.array_equal(np.loadtxt(tmp_path / "labels"), np.loadtxt(data, usecols=0))
