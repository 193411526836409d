"""What `make gpu-package` packs is whole: sources, and wheels that pip installs without a network."""

import subprocess
import sys
import tarfile
import zipfile
from pathlib import Path

import pytest
from gpu import package
from support.launch import check_command


def make_wheel(folder: Path, name: str) -> None:
    files = {
        f"{name}.py": "said = 'it is here'\n" * 1000,
        f"{name}-1.0.dist-info/METADATA": f"Metadata-Version: 2.1\nName: {name}\nVersion: 1.0\n",
        f"{name}-1.0.dist-info/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
    }
    record = "".join(f"{path},,\n" for path in [*files, f"{name}-1.0.dist-info/RECORD"])
    with zipfile.ZipFile(folder / f"{name}-1.0-py3-none-any.whl", "w", zipfile.ZIP_DEFLATED) as wheel:
        for path, text in (files | {f"{name}-1.0.dist-info/RECORD": record}).items():
            wheel.writestr(path, text)


@pytest.mark.campaign
def test_an_archive_is_unpacked_and_used(tmp_path, capsys):
    wheels = tmp_path / "local"
    wheels.mkdir()
    for name in ("first_tiny", "second_tiny"):
        make_wheel(wheels, name)
    archive = tmp_path / "gpu.tar.xz"
    package.main([str(archive), "--wheels", str(wheels)])
    assert "MiB" in capsys.readouterr().out
    with tarfile.open(archive) as tar:
        tar.extractall(tmp_path, filter="data") if hasattr(tarfile, "data_filter") else tar.extractall(tmp_path)
    folder = tmp_path / package.NAME
    assert len((folder / "COMMIT").read_text().strip()) == 40
    assert (folder / "csrc" / "kernels" / "device").is_dir()
    pip = [sys.executable, "-m", "pip", "install", "--no-index", "--find-links", folder / "wheels"]
    check_command([*pip, "--target", tmp_path / "site", "second_tiny"])
    assert "it is here" in (tmp_path / "site" / "second_tiny.py").read_text()
    helped = subprocess.run([sys.executable, folder / "bench" / "gpu", "--help"], capture_output=True, timeout=60)
    assert helped.returncode == 0 and b"--seconds" in helped.stdout


def test_an_archive_that_is_too_large_is_refused(tmp_path, monkeypatch):
    monkeypatch.setattr(package, "MOST_MIB", 0.0001)
    monkeypatch.setattr(package, "sources", lambda: iter(()))
    (tmp_path / "local").mkdir()
    with pytest.raises(SystemExit, match=r"more than 0\.0001 MiB"):
        package.main([str(tmp_path / "gpu.tar.xz"), "--wheels", str(tmp_path / "local")])
