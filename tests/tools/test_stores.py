"""tools/check_stores.py fails on a kernel whose vectors are stored in pieces, and finds none among the codecs'."""

import shutil
import sys
from pathlib import Path

import pytest
from support.launch import check_command, run_command

ROOT = Path(__file__).parents[2]
PTX = """\
.visible .entry whole(
	st.global.v4.f32 	[%rd1], {{%f1, %f2, %f3, %f4}};
	st.global.v4.b16 	[%rd1+512], {{%rs1, %rs2, %rs3, %rs4}};
	st.global.v4.f32 	[%rd1+1024], {{%f1, %f2, %f3, %f4}};
	st.global.v4.f32 	[%rd1+1536], {{%f1, %f2, %f3, %f4}};
.visible .entry other(
	st.global.f32 	[%rd1], %f1;
{rest}
"""


def check(path):
    return run_command([sys.executable, str(ROOT / "tools" / "check_stores.py"), str(path)])


@pytest.mark.parametrize("vectors", [0, 3, 4])
def test_vectors_come_in_rows(tmp_path, vectors):
    store = "\tst.global.v4.f32 \t[%rd2], {%f1, %f2, %f3, %f4};"
    (tmp_path / "ptx").write_text(PTX.format(rest="\n".join([store] * vectors)))
    done = check(tmp_path / "ptx")
    assert done.returncode == (vectors == 3), done.stdout
    assert ("stores in pieces: other: 3" in done.stdout) == (vectors == 3)
    assert "whole:" not in done.stdout


def test_a_file_without_vectors_proves_nothing(tmp_path):
    (tmp_path / "ptx").write_text(".visible .entry one(\n\tst.global.f32 \t[%rd1], %f1;\n")
    assert check(tmp_path / "ptx").returncode == 1


@pytest.mark.skipif(not shutil.which("nvcc"), reason="no nvcc")
@pytest.mark.slow
def test_codecs_store_whole_vectors(tmp_path):
    source = ROOT / "csrc" / "kernels" / "device" / "quantize_cuda.cu"
    command = ["nvcc", "-std=c++20", "-arch=sm_80", "-diag-suppress=554", "-I", ROOT / "csrc", "-ptx", source]
    check_command([*command, "-o", tmp_path / "ptx"], 300)
    done = check(tmp_path / "ptx")
    assert done.returncode == 0, done.stdout
