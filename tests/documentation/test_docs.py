"""The code in README and docs/ runs: see snippets.py. tests/newcomer follows the guide's first page."""

import importlib
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import cuda_stand_in
import pytest
from support.devices import on_device
from support.launch import check_command, run_command, run_group, run_ranks
from support.namespaces import LAUNCHER, Hosts, missing
from support.snippets import FIRST, ROOT, all_blocks, blocks_of, code_run_by, follow, shell
from workers import fragments

import pycoll
from pycoll import __version__
from pycoll.cli.run.mpirun import AS_ROOT
from pycoll.runtime.control.sockets import free_port

BLOCKS = all_blocks()
PLAIN = [block for block in BLOCKS if not block.remark]
GUIDE_FILES = [block for block in BLOCKS if block.file and block.page.parent == FIRST.parent]
PAGES = sorted({block.page for block in PLAIN if block.language == "sh"})
ON_HOSTS = [block for block in BLOCKS if block.remark == "run on hosts"]
# Stand-ins for the programs by which a reader reaches other machines. The launcher knows hosts only by name.
REMOTE = {
    "ssh": 'for word; do [[ $word = 10.231.1.? ]] && word=${HOSTNAME%?}$((${word: -1} - 1)); words+=("$word"); done\n'
    f'exec "{LAUNCHER}" "${{words[@]}}"',
    "scp": 'to=${!#}; tar -c "${@:1:$#-1}" | ssh "${to%%:*}" tar -x -C "${to#*:}"',
}
ENV = os.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}


def name_of(page):
    return str(page.relative_to(ROOT).with_suffix("")).removeprefix("docs/")


def check_output(said):
    print(said)
    assert "RuntimeWarning" not in said
    assert all(int(found) > 30 for found in re.findall(r"accuracy (\d+)%", said))  # guessing gives 10


def test_no_block_is_overlooked():
    for block in BLOCKS:
        assert re.fullmatch(r"python|sh|text|cpp|json|yaml", block.language), block
        remarks = r"|(not run|run with|run in parts): .+|from \S+"
        remarks += r"|run (by the newcomer|by tests/\S+|in a kernel|on a device|on hosts)"
        assert re.fullmatch(remarks, block.remark), block


@pytest.mark.parametrize("block", [each for each in BLOCKS if each.language == "cpp"], ids=str)
def test_cpp_is_quoted_from_what_the_tests_compile(block):
    pattern = ".*".join(r"\s+".join(map(re.escape, part.split())) for part in block.code.split("..."))
    sources = [*ROOT.glob("csrc/algo/*.cc"), *ROOT.glob("tests/cpp/*.cc")]
    assert any(re.search(pattern, source.read_text(), re.DOTALL) for source in sources)


@pytest.mark.parametrize("block", [each for each in BLOCKS if each.remark.startswith("from ")], ids=str)
def test_example_is_quoted_from_its_file(block):
    """A block after <!-- from FILE --> equals that file without its comments, or is an excerpt with "..." for gaps."""
    source = re.sub(r"^# .*\n| +# .*", "", (ROOT / block.remark.removeprefix("from ")).read_text(), flags=re.MULTILINE)
    if "..." in block.code:
        assert re.search(".*".join(map(re.escape, block.code.split("..."))), source, re.DOTALL)
    else:
        assert block.code == source


def test_commands_name_targets_and_scripts_that_exist():
    commands = "".join(block.code for block in BLOCKS if block.language == "sh")
    rules = "".join(file.read_text() for file in (ROOT / "Makefile", *ROOT.glob("tools/make/*.mk")))
    for target in re.findall(r"^make (\S+)", commands, re.MULTILINE):
        assert f"\n{target}:" in rules
    for script in re.findall(r" ((?:bench|examples)/\S+\.py)", commands):
        assert (ROOT / script).exists()


@pytest.mark.slow
@pytest.mark.parametrize("block", [each for each in BLOCKS if each.remark.startswith("run with: ")], ids=str)
def test_shortened_measurement(block, tmp_path):
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    (tmp_path / "train.py").write_text("import torch\ndef make_model(): return torch.nn.Linear(256, 256)\n")
    env = ENV | AS_ROOT | {"PRTE_MCA_rmaps_default_mapping_policy": ":oversubscribe"}
    for line in block.code.splitlines():
        code, output = line.partition("#")[0] + block.remark.removeprefix("run with:"), ""
        if re.search(r" check\b", code):  # on a busy machine it rightly finds a slow rank
            code, output = f"{code} || test $? = 1", "compute ... GFLOP/s"
        assert "Traceback" not in follow([block._replace(code=code, output=output)], tmp_path, env)


@pytest.mark.slow
@pytest.mark.extended
def test_make_demo(tmp_path):
    """Its recipe, without the build and the installations."""
    recipe = re.search(r"^demo:.*\n((?:\t.*\n)+)", (ROOT / "Makefile").read_text(), re.MULTILINE)[1]
    assert recipe.index("compare_mpi.py") < recipe.index("$(MAKE)") < recipe.index("compare_gloo.py")
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    commands = re.sub(r".*\$\(MAKE\).*\n|\t@|\.venv/bin/", "", recipe).replace("--epochs 10", "--epochs 1")
    done = run_command(shell(commands.replace("$$", "$")), 410, cwd=tmp_path, env=ENV)
    # Any other line would be a warning, or a progress bar.
    assert done.returncode == 0 and re.fullmatch(r'.*trains with codec="none".*\n', done.stderr), done
    assert re.search(r"\ndefault .*\nring .*\ntree .*\n(?s:.*)\nint8 +[\d,]+ +3\.9× +\d\.\d%\n", done.stdout), (
        done.stdout
    )
    assert len(re.findall(r"s +\d+\.\d×", done.stdout)) == 2 * 3 * 3 + 4 * 4 and "\ntopk:0.05 " in done.stdout
    assert max(map(len, done.stdout.splitlines())) <= 110
    assert float(re.search(r"largest parameter difference: (\S+)", done.stdout)[1]) < 1e-4
    assert {file.name for file in tmp_path.glob("out/*.png")} == {"demo.png", "codecs.png"}


@pytest.mark.sweep
@pytest.mark.parametrize("block", [each for each in PLAIN if each.language == "python" and not each.file], ids=str)
def test_fragment(block, tmp_path, monkeypatch):
    importlib.import_module("torch._dynamo")  # a process's first optimizer does, for seconds: once for all
    monkeypatch.chdir(tmp_path)
    for file in map(Path, ("books/one.txt", "src/one.py", "one.parquet")):
        file.parent.mkdir(exist_ok=True)
        file.write_text("import this\n")
    size, port = 3 if "workers=[1, 2]" in block.code else 2, str(free_port())
    if "memory=" in block.code:  # of the whole process, and a fork of this one has more
        Path("fragment.py").write_text(block.code)
        done = run_ranks("fragment.py", size)
        assert done.ok, done
        return

    def body(comm):
        os.environ.update(RANK=str(comm.rank), WORLD_SIZE=str(size), MASTER_ADDR="127.0.0.1", MASTER_PORT=port)
        names = fragments.given(comm, block.code)
        exec(compile(block.code, str(block), "exec"), names)
        comm.barrier()

    run_group(size, body, 120)


@pytest.mark.skipif(bool(cuda_stand_in.why_not()) or cuda_stand_in.has_gpu(), reason="wants the stand-in's devices")
@pytest.mark.slow
def test_fragments_for_gpus():
    codes = [block.code for block in BLOCKS if block.remark == "run on a device"]
    env = on_device(torch=1, devices=2) | {"PYCOLL_NCCL": str(cuda_stand_in.NCCL)}
    done = run_ranks(fragments.__file__, 2, args=codes, env=env, timeout=120)
    assert codes and done.ok, done


@pytest.mark.slow
@pytest.mark.parametrize("page", PAGES, ids=name_of)
def test_page(page, tmp_path):
    check_output(follow([*GUIDE_FILES, *(block for block in PLAIN if block.page == page)], tmp_path, ENV))


def test_a_loop_with_feedback_for_each_parameter_trains_one_model():
    (task,) = (block.code for block in GUIDE_FILES if block.file == "task.py")
    exec(task, names := {})

    def body(comm):
        names.update(pycoll=pycoll, comm=comm, batches=pycoll.data.Batches(len(names["x"]), 64))
        exec(code_run_by(__file__), names)
        assert float(names["accuracy"]().split()[1].rstrip("%")) > 50  # Guessing gives 10.
        for parameter in names["model"].parameters():
            assert parameter.equal(comm.broadcast(parameter.detach().clone()))

    run_group(3, body)


def test_the_guides_files_have_different_names():
    """A reader keeps them in one folder."""
    assert len({block.file for block in GUIDE_FILES}) == len(GUIDE_FILES)


@pytest.mark.skipif(bool(missing()), reason=missing() or "hosts can be made")
@pytest.mark.slow
@pytest.mark.parametrize("page", sorted({block.page for block in ON_HOSTS}), ids=name_of)
def test_several_machines(page, tmp_path):
    """Each host has its own working folder. A second network stands for the VPN, and node2 has a slow uplink."""
    for name, script in REMOTE.items():
        (tmp_path / name).write_text(f"#!/usr/bin/env bash\n{script}\n")
        (tmp_path / name).chmod(0o755)
    follow(GUIDE_FILES, tmp_path, ENV)
    with Hosts(3, "200mbit,200mbit") as hosts:

        def on_first_host(code):
            code = re.sub(r"\bnode(?=\d)", hosts.group, code).replace("10.8.0.", "10.231.1.").replace("wg0", "eth1")
            return hosts.on(0, shell(f"cd $TMPDIR/job\n{code}"))

        uplink = "tc qdisc replace dev eth0 root handle 1: tbf rate 20mbit burst 16kb latency 100ms"
        check_command(hosts.on(2, uplink.split()))
        check_command(hosts.on(0, shell(f"mkdir $TMPDIR/job; cp {tmp_path}/*.py $TMPDIR/job")))
        blocks = [
            block._replace(output=block.output.replace("node", hosts.group)) for block in ON_HOSTS if block.page == page
        ]
        check_output(follow(blocks, tmp_path, ENV | {"PATH": f"{tmp_path}:{ENV['PATH']}"}, on_first_host))


@pytest.mark.skipif(bool(missing()), reason=missing() or "hosts can be made")
@pytest.mark.slow
@pytest.mark.extended
def test_the_readmes_program_is_compressed_on_a_slow_link(tmp_path):
    (program,) = (block for block in blocks_of(ROOT / "README.md") if block.file)
    (tmp_path / program.file).write_text(program.code)
    with Hosts(2, "20mbit") as hosts:  # On this link, a codec pays even if the machine is busy.
        line = ["pycoll", "run", "--ssh", LAUNCHER, "--hosts", ",".join(hosts.names), program.file]
        done = run_command(hosts.on(0, line), 200, cwd=tmp_path, env=ENV)
    # Whether the first choice is revised, and to which codec, depends on the processor's speed.
    choices = re.findall(r'trains with codec="([a-z]+)', done.stdout + done.stderr)
    assert choices and set(choices) <= {"int", "elias", "lowrank"}, done
    megabytes = float(re.search(r"(\S+) MB sent per rank", done.stderr)[1])
    assert megabytes < 434 / 3, done  # Uncompressed, 100 steps send 434 MB. Every codec sends a quarter or less.
    assert float(re.search(r"2 ranks, loss (\S+)", done.stdout)[1]) < 3.2, done  # Predicting zero gives 32.


@pytest.mark.slow
def test_in_a_notebook(tmp_path):
    if not importlib.util.find_spec("nbclient"):
        pytest.skip("no nbclient")
    (block,) = (each for each in BLOCKS if each.remark == "run in a kernel")
    program = """
import sys, nbclient, nbformat.v4 as v4
notebook = nbclient.execute(v4.new_notebook(cells=[v4.new_code_cell(sys.argv[1])]), timeout=90)
print(*(output.get("text") or output.data["text/plain"] for output in notebook.cells[0].outputs), sep="")"""
    said = subprocess.check_output([sys.executable, "-c", program, block.code], cwd=tmp_path, env=ENV, timeout=150)
    assert sorted(said.decode().splitlines()) == [*(f"[{rank}] hello" for rank in range(4)), str([[6, 6]] * 4)]


def test_a_release_has_absolute_links(tmp_path):
    for name in ("README.md", "pyproject.toml"):
        shutil.copy(ROOT / name, tmp_path)
    tool = [sys.executable, ROOT / "tools/wheels/absolute.py", "https://example.org/r"]
    assert run_command([*tool, "v0.0.0", tmp_path]).returncode == 1
    check_command([*tool, f"v{__version__}", tmp_path])
    links = re.findall(r"\]\(([^)]+)\)", (tmp_path / "README.md").read_text())
    assert f"https://example.org/r/raw/v{__version__}/docs/images/slow-link.png" in links
    assert all(link.startswith("https://") for link in links)
    assert '[project.urls]\nSource = "https://example.org/r"' in (tmp_path / "pyproject.toml").read_text()
