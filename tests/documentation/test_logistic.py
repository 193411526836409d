"""examples/logistic.py: what it reads, what it fits, and what it saves."""

import runpy
import sys
import tracemalloc
from pathlib import Path

import numpy as np
import pytest
from released import HERE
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
        shares = [LOGISTIC["read"](path, part, parts) for part in range(parts)]
        for share in shares:
            share.x.resize(share.x.shape[0], 4)
        assert np.concatenate([share.labels for share in shares]).tolist() == [1, -1, 1, -1]
        x = sparse.vstack([share.x for share in shares]).toarray()
        assert x[:, 1:].tolist() == [[0.5, 0, 2], [0, -1e-3, 0], [0, 0, 0], [1, 2, 3]]


@pytest.mark.parametrize("line", ["1 -1:0.5", "1 1:nan", "inf 1:1", "1 1:x", "1 1", "0.5 1:1"])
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
    assert model.read_text().startswith('# {"version": 3,')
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
        ('# {"version": 4, "labels": [3.0, 4.0]}\n0.5\n-60\n', "version 4"),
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


def fitted(main, data, *words):
    """The saved table."""
    main("--file", data, "--save", model := data.with_name("model"), *words)
    return np.loadtxt(model)


def test_indices_may_count_from_zero(tmp_path, main):
    x, y = dump(tmp_path / "one", (0, 1))
    datasets.dump_svmlight_file(x, y, str(tmp_path / "zero"))
    wanted = fitted(main, tmp_path / "one")
    with pytest.raises(SystemExit, match="line 1 has the index 0, but the model's file counted from 1"):
        main("--file", tmp_path / "zero", "--model", tmp_path / "model")
    assert np.array_equal(fitted(main, tmp_path / "zero"), wanted)
    # A test file need not have the index 0.
    x[:, 0] = 0
    datasets.dump_svmlight_file(x, y, str(tmp_path / "test"))
    main("--file", tmp_path / "test", "--model", tmp_path / "model", "--probabilities", tmp_path / "chances")
    chances = 1 / (1 + np.exp(-x @ wanted[:-1] - wanted[-1]))
    assert np.loadtxt(tmp_path / "chances") == pytest.approx(np.stack([1 - chances, chances], 1))
    assert len(fitted(main, tmp_path / "test", "--index-base", 0)) == len(wanted)


def test_a_folder_is_read_in_the_order_of_its_files(tmp_path):
    for number in range(7):
        lines = (f"{100 * number + i} 1:1\n" for i in range(number % 3 * 9))
        (tmp_path / f"part-{number:05}").write_text("".join(lines))
    (tmp_path / "_SUCCESS").touch()
    for parts in range(1, 9):
        labels = np.concatenate([LOGISTIC["read"](tmp_path, part, parts).labels for part in range(parts)]).tolist()
        assert len(labels) == 54 and labels == sorted(labels)


FORMS = {
    "clean": lambda lines: lines,
    "trailing separator": lambda lines: [f"{line}," for line in lines],
    "trailing separator below the header": lambda lines: [lines[0], *(f"{line}," for line in lines[1:])],
    "title": lambda lines: ["Measurements of 2024", "", *lines],
    "units": lambda lines: FORMS["labels first"]([lines[0], "cm,cm,kg,-", *lines[1:]]),
    "padded title": lambda lines: ["Measurements,,,", ",,,", *lines, ",,,"],
    "decimal commas": lambda lines: ["sep=;", *(line.replace(",", ";").replace(".", ",") for line in lines)],
    "tabs": lambda lines: [line.replace(",", "\t") for line in lines],
    "no header": lambda lines: lines[1:],
    "an index": lambda lines: [f"{i - 1 if i else ''},{line}" for i, line in enumerate(lines)],
    "labels first": lambda lines: [",".join(np.roll(line.split(","), 1)) for line in lines],
    "labels as text": lambda lines: [lines[0], *(line[:-1] + ("no", "yes")[int(line[-1])] for line in lines[1:])],
}


def csv_lines(x, y):
    return ["a,b,c,label", *(f"{a},{b},{c},{label}" for (a, b, c), label in zip(x.tolist(), y, strict=True))]


@pytest.mark.parametrize("form", FORMS)
def test_a_csv_file_gives_the_model_of_its_libsvm_file(tmp_path, main, form):
    x, y = dump(tmp_path / "data", (0, 1))
    datasets.dump_svmlight_file(x[:, :3], y, str(tmp_path / "data"))
    (tmp_path / "table").write_text("\r\n".join(FORMS[form](csv_lines(x[:, :3], y))), "utf-8-sig")
    assert fitted(main, tmp_path / "table") == pytest.approx(fitted(main, tmp_path / "data"))


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ("1,,3,0", "'' in column 'b'"),
        ("1,2,3,", "no label"),
        ("1,n/a,3,0", "'n/a' in column 'b'"),
        ("1,2,3", "3 values, wanted 4"),
    ],
)
@pytest.mark.parametrize("number", [2, 4])
def test_a_bad_row_of_a_csv_file_is_named(tmp_path, main, line, words, number):
    lines = csv_lines(np.eye(3), [0, 1, 0])
    lines.insert(number - 1, line)
    (tmp_path / "table").write_text("\n".join(lines))
    with pytest.raises(SystemExit, match=f"line {number} has {words}"):
        main("--file", tmp_path / "table")


def test_a_row_may_be_longer_than_the_limit_of_a_field(tmp_path):
    (tmp_path / "table").write_text("".join(f"{'0.12345,' * 20_000}{label}\n" for label in (0, 1)))
    samples = LOGISTIC["read"](tmp_path / "table", 0, 1)
    assert samples.labels.tolist() == ["0", "1"] and np.array_equal(samples.x.toarray(), np.full((2, 20_000), 0.12345))


def test_a_model_takes_only_the_columns_that_it_was_trained_on(tmp_path, main):
    (tmp_path / "table").write_text("a,b,label\n1,0,no\n0,1,yes\n")
    (tmp_path / "other").write_text("b,a,label\n1,0,no\n0,1,yes\n")
    fitted(main, tmp_path / "table")
    main("--file", tmp_path / "table", "--model", tmp_path / "model", "--predictions", tmp_path / "labels")
    assert (tmp_path / "labels").read_text() == "no\nyes\n"
    with pytest.raises(SystemExit, match="the column 'b' where the model has 'a'"):
        main("--file", tmp_path / "other", "--model", tmp_path / "model")


def test_a_huge_index_costs_no_memory(tmp_path, main):
    (tmp_path / "data").write_text("0 0:1\n1 2000000000:1\n2 7:1\n")
    tracemalloc.start()
    try:
        assert fitted(main, tmp_path / "data")[:, 0].tolist() == [0, 7, 2e9, 2e9 + 1]
        for model in (tmp_path / "model", HERE / "logistic-3" / "model.txt"):
            assert "3 of 3 lines" in main("--file", tmp_path / "data", "--model", model)
        assert tracemalloc.get_traced_memory()[1] < 50e6
    finally:
        tracemalloc.stop()
