"""DistributedOptimizer with a codec, over ranks: workers/optimizer_codec.py. One start of the ranks runs all cases."""

import pytest
from support.starts import Start, over_ranks

torch = pytest.importorskip("torch")
import pycoll  # noqa: E402

WORKERS = ("optimizer_codec", "error_feedback")


@over_ranks(Start("fork", 2, *WORKERS).slow(), Start("fork", 1, *WORKERS), Start("fork", 3, *WORKERS).campaign())
def test_trains_compressed(start, case):
    start.check(case)


def wrapped(codec, **options):
    inner = torch.optim.SGD(torch.nn.Linear(4, 4).parameters(), lr=0.1, **options)
    return pycoll.DistributedOptimizer(inner, codec=codec)


@pytest.mark.parametrize(
    ("words", "call"),
    [
        ("codec is 8, wanted one of pycoll.codec", lambda: wrapped(8)),
        ("codec is <class", lambda: wrapped(pycoll.Int8)),
        ("Compression: codec is None", lambda: pycoll.Compression(None)),
        ("residual is 'fp16', wanted fp32 or bf16", lambda: pycoll.Compression(pycoll.Int8(), residual="fp16")),
        ("clip is 'now', wanted before or after", lambda: pycoll.Compression(pycoll.Int8(), clip="now")),
        ("momentum is 1.0", lambda: pycoll.Compression(pycoll.Int8(), momentum=1.0)),
        ("momentum is nan", lambda: pycoll.Compression(pycoll.Int8(), momentum=float("nan"))),
        ("momentum is 'x'", lambda: pycoll.Compression(pycoll.Int8(), momentum="x")),
        ("clip_norm is -1", lambda: pycoll.Compression(pycoll.Int8(), clip_norm=-1)),
        ("clip_norm is nan", lambda: pycoll.Compression(pycoll.Int8(), clip_norm=float("nan"))),
        ("clip_norm is None", lambda: pycoll.Compression(pycoll.Int8(), clip_norm=None)),
        ("dense_below is -1", lambda: pycoll.Compression(pycoll.Int8(), dense_below=-1)),
        ("dense_below is None", lambda: pycoll.Compression(pycoll.Int8(), dense_below=None)),
        ("has momentum 0.9", lambda: wrapped(pycoll.Compression(pycoll.Int8(), momentum=0.5), momentum=0.9)),
    ],
)
def test_bad_input_is_named(words, call):
    with pytest.raises(pycoll.InvalidArgument) as raised:
        call()
    assert words in str(raised.value)
    assert "\n" not in str(raised.value)
