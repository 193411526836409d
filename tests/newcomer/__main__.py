"""A newcomer with a fresh environment installs a wheel and follows the guide's first page, takes the doctor's
advice, and looks at the site: python -m newcomer FOLDER_OF_WHEELS
"""

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from support.snippets import FIRST, ROOT, blocks_of, follow, shell


class Newcomer:
    def __init__(self, folder: Path, wheels: Path) -> None:
        shutil.copytree(wheels, folder / "dist")
        subprocess.run([sys.executable, "-m", "venv", folder / "venv"], check=True, timeout=120)
        self.folder = folder
        self.env = {name: value for name, value in os.environ.items() if not name.startswith(("PYTHON", "VIRTUAL"))}
        self.env["PATH"] = f"{folder}/venv/bin:{os.defpath}"
        # The versions that all other tests have.
        self.env["PIP_CONSTRAINT"] = " ".join((ROOT / f"requirements/{n}.txt").as_uri() for n in ("setup", "openmpi"))
        self.env["PIP_COMPILE"] = "false"

    def types(self, command: str) -> str:
        done = subprocess.run(shell(command), cwd=self.folder, env=self.env, capture_output=True, text=True)
        assert done.returncode == 0, f"{command}\n{done.stdout}{done.stderr}"
        return done.stdout

    def asks_doctor(self) -> dict[str, dict[str, str]]:
        return {check["name"]: check for check in json.loads(self.types("pycoll doctor --json"))}

    def installs(self) -> None:
        page = ROOT / "docs" / "reference" / "installation.md"
        (block,) = (each for each in blocks_of(page) if each.remark == "run by the newcomer")
        assert "allreduce: 4 ranks, transport shm" in follow([block], self.folder, self.env)
        self.advice = self.asks_doctor()
        assert self.advice["torch"]["status"] == "warn", self.advice
        assert self.advice["CUDA module"]["found"] == "not built: PYCOLL_CUDA was OFF", self.advice
        assert self.advice["MPI modules"]["found"].startswith("built for Open MPI"), self.advice

    def works_in_the_checkout(self) -> None:
        """Python finds the sources first there, and the README's commands are typed there."""
        commands = "pycoll doctor && pycoll bench allreduce -n 2 --sizes 8"
        said = self.types(f"cd {ROOT} && {commands} && python -c 'import pycoll.errors as e; print(e.__file__)'")
        assert said.splitlines()[-1].startswith(str(self.folder)), said
        bare = subprocess.run([sys.executable, "-Sc", "import pycoll"], cwd=ROOT, capture_output=True, timeout=60)
        assert b"pycoll is not installed" in bare.stderr, bare

    def trains(self) -> None:
        blocks = [block for block in blocks_of(FIRST) if block.remark in ("", "run by the newcomer")]
        said = follow(blocks, self.folder, self.env)
        epochs = re.findall(r"epoch (\d) on (\d) ranks: accuracy (\d+)%", said)
        assert [epoch + ranks for epoch, ranks, _ in epochs] == ["14", "24", "34", "42", "52"], said
        assert all(int(accuracy) >= 85 for _, _, accuracy in epochs[2:]), said

    def takes_advice(self) -> None:
        for name in ("torch", "mpi4py"):
            self.types(self.advice[name]["fix"])
        assert self.advice["MPI"]["status"] == "ok", self.advice
        self.types("python -m pip install openmpi")
        after = self.asks_doctor()
        assert all(after[name]["status"] == "ok" for name in ("torch", "mpi4py", "MPI", "MPI ranks")), after

    def reads(self) -> None:
        site = ROOT / "out" / "site" / self.types("pycoll --version").split()[1]
        assert 'href="guide/start.html"' in (site / "docs" / "index.html").read_text()
        assert "reduce_scatter" in (site / "searchindex.js").read_text()
        reference = (site / "docs" / "reference" / "api.html").read_text()
        names = self.types("python -c 'import pycoll; print(*dir(pycoll))'").split()
        missing = [name for name in names if not re.search(rf'id="pycoll\.(codec\.)?{name}\b', reference)]
        assert missing == ["__version__"], missing


with tempfile.TemporaryDirectory(prefix="pycoll-newcomer-") as home:
    newcomer = Newcomer(Path(home), Path(sys.argv[1]))
    steps = (newcomer.installs, newcomer.works_in_the_checkout, newcomer.trains, newcomer.takes_advice, newcomer.reads)
    for step in steps:
        print("the newcomer", step.__name__.replace("_", " "), flush=True)
        step()
print(f"{len(steps)} passed, 0 failed")
