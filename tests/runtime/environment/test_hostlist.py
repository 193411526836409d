"""Host lists and host files of every common form, and what `pycoll run` makes of them. No host is contacted."""

import random
import re
import shlex
import sys

import pytest
from support.launch import run_command

import pycoll.cli
from pycoll import InvalidArgument
from pycoll.cli.doctor import check_hosts
from pycoll.cli.run import launch
from pycoll.cli.run.mpirun import Mpi
from pycoll.runtime.environment.hostlist import LONGEST_LINE, MOST_ENTRIES, Host, parse_hosts, place, read_hostfile

TWO = "a:2,b:2"


def placed(entries, ranks=None):
    return ",".join(map(str, place(entries, ranks)))


@pytest.fixture
def hostfile(tmp_path):
    def write(content):
        (tmp_path / "hosts").write_bytes(content if isinstance(content, bytes) else content.encode())
        return tmp_path / "hosts"

    return write


@pytest.mark.parametrize(
    ("content", "wanted"),
    [
        ("# ours\na slots=2\n\nb\tslots=2  # second\n", TWO),
        ("a slots=2 max_slots=4\nb max-slots=8 slots = 2\n", TWO),
        ("a max_slots=2\nb SLOTS=2", TWO),
        ("a:2 ifhn=a-ib\nb:2 binding=user:0,1,2\n", TWO),
        ("a:2 user=me\nb slots=2 username=you", "me@a:2,you@b:2"),
        ("a 2\nb:slots=2", TWO),
        ("a:2, b:2,\n", TWO),
        ("a\na\nb\nb\n", TWO),
        ("a\nb\nA\nb\n", TWO),
        ("localhost\n127.0.0.1\nlocalhost slots=2", "localhost:4"),
        ("a 2 all.q@a UNDEFINED\nb 2 all.q@b 0,0:0,1\n", TWO),
        ("a 2 all.q <NULL>\nb 1 all.q@b\nb 1 long.q@b <NULL>", TWO),
        ("a:2\nb", "a:2,b:1"),
        ("node[08-10] slots=2", "node08:2,node09:2,node10:2"),
        ("n[1-2,7],m", "n1:1,n2:1,n7:1,m:1"),
        ("me@r[1-2]n[9-10].x:3", "me@r1n9.x:3,me@r1n10.x:3,me@r2n9.x:3,me@r2n10.x:3"),
        ("10.0.0.[1-2]", "10.0.0.1:1,10.0.0.2:1"),
        ("::1 slots=2\nme@[::1]:2\nfe80::1%eth0\nme@fd00::2 3", "[::1]:2,me@[::1]:2,[fe80::1%eth0]:1,me@[fd00::2]:3"),
        ("\ufeff# ours\r\na:2\r\n\ufeffb:2\r\n", TWO),
        ("a:2\rb\N{NO-BREAK SPACE}slots=2\r", TWO),
        ("a:2\r\nb:2\r\n".encode("utf-16"), TWO),
        ("a:2\nb:2\n".encode("utf-16-be"), TWO),
        ("# Büro \N{HORIZONTAL ELLIPSIS} c\na:2\nb:2\n".encode("cp1252"), TWO),
    ],
)
def test_host_files(hostfile, content, wanted):
    assert placed(read_hostfile("--hostfile", hostfile(content))) == wanted


@pytest.mark.parametrize(
    ("line", "cause"),
    [
        ("-oPort=1", "option"),
        ("me@-x", "option"),
        ("[-x]", "option"),
        ("a user=-x", "option"),
        ("a\x1b[2J", "control character"),
        ("a\N{ZERO WIDTH SPACE}", "invisible"),
        ("a:00", "1 to 100,000 slots"),
        ("a slots=-1", "1 to 100,000 slots"),
        ("a:2:3", "IPv6 address in brackets"),
        ("a slots=4 max_slots=2", "more slots than max_slots"),
        ("a:2 slots=3", "slots twice"),
        ("a 2 b 2", "between hosts"),
        ("a port=22", "a port belongs in --ssh"),
        ("slots=2", "wanted NAME"),
        ("me@", "wanted NAME"),
        ("^a", "excluded"),
        ("n[1-", "wanted NAME"),
        ("n[4-1]", "ascending numbers"),
        ("n[1-99999999999]", "limit of 200,000 entries"),
        pytest.param("n" + "[1-9]" * 100, "limit of 200,000 entries", id="many ranges"),
        pytest.param("n" * 513, "limit of 512 characters", id="long name"),
        pytest.param("[" * 100_000, "wanted NAME", id="brackets"),
        pytest.param("a," * LONGEST_LINE, "the limit is 1,048,576", id="long line"),
    ],
)
def test_a_wrong_line_is_named(hostfile, line, cause):
    path = hostfile(f"# ours\r\nfine\r\n{line}\r\n")
    with pytest.raises(InvalidArgument, match=f"^--hostfile: {re.escape(str(path))}, line 3: .*{cause}") as caught:
        read_hostfile("--hostfile", path)
    assert str(caught.value).isprintable() and len(str(caught.value)) < 400


def test_the_limit_counts_all_entries():
    with pytest.raises(InvalidArgument, match="limit of 200,000"):
        parse_hosts("--hosts", f"a,n[1-{MOST_ENTRIES}]")


@pytest.mark.parametrize(
    ("hosts", "ranks", "wanted"),
    [
        ("a:4,b:4", 4, "a:4"),
        ("a:4,b:4", 6, "a:4,b:2"),
        ("a,b", 8, "a:4,b:4"),
        ("a,b,c", 4, "a:2,b:1,c:1"),
        ("a,a,b,b", 3, "a:2,b:1"),
        ("a,a,b", 6, "a:4,b:2"),
    ],
)
def test_ranks_are_placed(hosts, ranks, wanted):
    assert placed(parse_hosts("--hosts", hosts), ranks) == wanted


def test_any_cluster_reads_the_same_in_every_form(hostfile):
    draw = random.Random(1)
    names = ["n{}", "me@gpu-{}.example.org", "10.0.0.{}", "fd00::{}", "me@fd00::{}"]
    forms = [
        lambda host: str(host),
        lambda host: f"{host.name} {host.slots}",
        lambda host: f"  {host.name}\tslots = {host.slots} max_slots=99 # é",
        lambda host: f"{host} ifhn=ib0",
        lambda host: f"{host.name} {host.slots} all.q@x UNDEFINED",
        lambda host: "\n".join([host.name] * host.slots),
    ]
    for _ in range(300):
        hosts = [Host(draw.choice(names).format(i), draw.randint(1, 9)) for i in range(draw.randint(1, 6))]
        text = "\n".join(draw.choice(forms)(host) for host in hosts).replace("\n", draw.choice(["\n", "\r", "\r\n\n"]))
        entries = read_hostfile("-", hostfile(text.encode(draw.choice(["utf-8", "utf-8-sig", "utf-16", "cp1252"]))))
        assert place(entries) == hosts, text
        ranks = draw.randint(1, sum(host.slots for host in hosts))
        fewer = place(entries, ranks)
        assert sum(host.slots for host in fewer) == ranks and fewer[:-1] == hosts[: len(fewer) - 1]


def test_any_text_gives_safe_names_or_a_sentence():
    draw, taken = random.Random(2), 0
    pieces = [*"aab12-@:,[] \t\n\0=%é²", "slots=", "user=", "::", "[1-3]"]
    for _ in range(5000):
        text = "".join(draw.choices(pieces, k=draw.randint(1, 7)))
        try:
            entries = parse_hosts("--hosts", text)
        except InvalidArgument as refusal:
            assert str(refusal).startswith("--hosts: ")
            continue
        taken += 1
        for host in entries:
            assert re.fullmatch(r"[^-\s,][^\s,]*", host.name) and host.name.isprintable(), text
            assert host.address and not host.address.startswith("-"), text
        assert parse_hosts("--hosts", ",".join(map(str, entries))) == entries, text
    assert taken > 300


@pytest.fixture
def dry_run(capsys, monkeypatch):
    """The lines of `pycoll run --dry-run WORDS true` as words, where there is an Open MPI."""
    monkeypatch.setattr(launch, "choose", lambda how: None if how == "env" else Mpi("mpirun", "Open MPI", (5, 0)))

    def run(*words):
        code = pycoll.cli.main(["run", "--dry-run", *map(str, words), "true"])
        said = capsys.readouterr()
        return said.err if code else [shlex.split(line) for line in said.out.splitlines()]

    return run


@pytest.mark.parametrize(
    ("words", "wanted"),
    [
        ("--hosts a:2,b:2", "ssh a 2 b 2"),
        ("--hosts n[1-2,7]:2 -n 6", "ssh n1 2 n2 2 n7 2"),
        ("--hosts a:4,b:4 -n 5 --launcher env", "ssh a 4 b 1"),
        ("--hosts a:4,b:4 -n 5 --transport tcp", "ssh a 4 b 1"),
        ("--hostfile FILE -n 3", "ssh a 2 b 1"),
        ("--hosts a:4,b:4 -n 4", "ssh a 4"),
        ("--hosts a:2,b:2 -n 4 --transport mpi", "mpirun a:2,b:2 4"),
        ("--hosts a:2,b:2 --launcher mpi", "mpirun a:2,b:2 4"),
        ("--hosts a:2,b:2 --env PYCOLL_TRANSPORT=MPI", "mpirun a:2,b:2 4"),
        ("--hosts a,b --launcher mpi", "mpirun a,b 2"),
        ("--hosts a,b -n 4 --launcher mpi", "mpirun a:2,b:2 4"),
        ("--hostfile FILE --launcher mpi", "mpirun a:2,b:2 4"),
    ],
)
def test_who_starts_which_ranks(dry_run, hostfile, words, wanted):
    lines = dry_run(*words.replace("FILE", str(hostfile("a slots=2\nb\nb\n"))).split())
    if "mpirun" in (line := lines[0]):
        assert "MASTER_ADDR=a" in line
        assert f"mpirun {line[line.index('--host') + 1]} {line[line.index('-n') + 1]}" == wanted
    else:
        assert all((line[0], line[-3]) == ("ssh", "--") for line in lines)
        assert " ".join(["ssh", *(f"{line[-2]} {re.search(r' -n (.)', line[-1])[1]}" for line in lines)]) == wanted


UNRELATED = (
    *("--quiet", "--tag", "--log-dir logs", "--timeline t.json", "--flight-dir records", "--timeout 5", "--grace 1"),
    *("--bind none", "--codec int8", "--replace-gloo", "--env A=b", "--transport tcp", "--ulfm off", "--ssh rsh"),
)


@pytest.fixture
def in_slurm(monkeypatch):
    """A job of six tasks on two other nodes."""
    monkeypatch.setenv("SLURM_JOB_NODELIST", "a,b")
    monkeypatch.setenv("SLURM_TASKS_PER_NODE", "4,2")
    monkeypatch.setattr(launch.shutil, "which", lambda name: name)


@pytest.mark.parametrize(("count", "ranks"), [("", 6), ("-n 3", 3)])
@pytest.mark.parametrize(
    ("words", "by_mpirun"),
    [
        ("--hosts a:4,b:2", False),
        ("--hosts a:4,b:2 --launcher mpi", True),
        ("--hostfile FILE", False),
        ("--hostfile FILE --launcher mpi", True),
        ("", False),
        ("--launcher mpi", True),
        ("--env PYCOLL_SECURE=0", True),
        ("--secure", False),
    ],
)
def test_other_options_change_neither_launcher_nor_ranks(
    dry_run, hostfile, in_slurm, words, by_mpirun, count, ranks, monkeypatch, tmp_path
):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(launch, "first_address", lambda *_: "a")
    words = words.replace("FILE", str(hostfile("a slots=4\nb slots=2\n")))
    for options in "", *UNRELATED, " ".join(UNRELATED):
        lines = dry_run(*f"{words} {count} {options}".split())
        started = sum(int(re.search(r" -n (\d+) ", " ".join(line))[1]) for line in lines)
        assert ("mpirun" in lines[0], started) == (by_mpirun, ranks), options


@pytest.mark.parametrize(("words", "sends_key"), [("", False), ("--hosts a,b", True)])
def test_the_key_goes_through_ssh_but_not_through_srun(in_slurm, monkeypatch, words, sends_key):
    monkeypatch.setattr(launch, "run_on_hosts", lambda lines, env, *_: int("PYCOLL_RUN_KEY" in env))
    monkeypatch.setattr(launch, "commands", lambda *_: [])
    assert pycoll.cli.main(["run", *words.split(), "true"]) == sends_key


@pytest.mark.parametrize(("words", "is_chosen"), [("", False), ("--launcher mpi", True)])
def test_mpi_carries_nothing_between_the_hosts_of_pbs_unless_it_is_chosen(dry_run, monkeypatch, words, is_chosen):
    monkeypatch.setenv("PBS_NODEFILE", "nodes")
    (line,) = dry_run(*words.split())
    assert "mpirun" in line and ("PYCOLL_RUN_NO_MPI=1" in line, "PYCOLL_RUN_KEY" in line) == (not is_chosen, is_chosen)


def test_ranks_never_stay_here_instead_of_on_slurms_nodes(dry_run, in_slurm, monkeypatch):
    assert "--history works on one machine only" in dry_run("--secure", "--history", "history")
    monkeypatch.setattr(launch.shutil, "which", lambda name: None if name == "srun" else name)
    assert "there is no srun in PATH" in dry_run("--secure")
    assert "WORLD_SIZE=2" in dry_run("--launcher", "env")[0]


def test_a_script_in_the_place_of_ssh_gets_the_host_first(dry_run):
    assert dry_run("--ssh", "sh enter.sh", "--hosts", "a")[0][:3] == ["sh", "enter.sh", "a"]


def test_options_win_over_the_environment_on_other_hosts(dry_run, monkeypatch):
    monkeypatch.setenv("PYCOLL_TIMEOUT", "77")
    monkeypatch.setenv("OMP_NUM_THREADS", "13")
    words = shlex.split(dry_run("--hosts", "a", "--timeout", "2min")[0][-1])
    assert {"PYCOLL_TIMEOUT=120", "OMP_NUM_THREADS=13"} <= set(words) and "PYCOLL_TIMEOUT=77" not in words


@pytest.mark.parametrize(
    ("words", "sentence"),
    [
        (["--hosts=-oPort=1"], "'-oPort=1' is not a valid host"),
        (["--hosts", "a\nb"], "control character"),
        (["--hosts", ","], "no host is named"),
        (["--hostfile", "absent"], "absent cannot be read"),
        (["--hosts", "a;b", "--launcher", "mpi"], "for mpirun, wanted a name"),
        (["--hosts", "a", "--ssh", "'"], "no closing quotation"),
        (["--hosts", "a", "--ssh", ""], "--ssh is empty"),
        (["--hosts", "a", "--env=-x=1"], "does not begin with -"),
        (["--hosts", "a", "--", "-c"], "cannot begin with -"),
        (["--hosts", "a", "--elastic", "1", "--transport", "mpi"], "starts ranks by ssh"),
        (["--hosts", "a", "-n", "0"], "at least one rank"),
    ],
)
def test_what_is_refused(dry_run, words, sentence):
    assert sentence in dry_run(*words)


def test_the_doctor_reads_the_same_files(hostfile, monkeypatch):
    asked = []
    monkeypatch.setattr(check_hosts, "name_of", lambda name: asked.append(name) or check_hosts.fail(name, "-", "-"))
    monkeypatch.setattr(check_hosts, "run_ranks", lambda *_: ("", ""))
    assert pycoll.cli.main(["doctor", "--hostfile", str(hostfile("n[1-2] slots=4\nn1\nme@[::1]:2\n"))]) == 1
    assert asked == ["n1", "n2", "me@::1"]


@pytest.mark.parametrize("launcher", [pytest.param("mpi", marks=pytest.mark.mpi), "env"])
def test_names_and_arguments_stay_text(launcher, tmp_path):
    if launcher == "mpi" and not launch.choose("auto"):
        pytest.skip("no mpirun")
    logs, words = "logs\ne touch ran # $(touch ran)", [":", "-n", "1", "--mca", "a", "b", "pycoll-argument=", "*"]
    run = [sys.executable, "-m", "pycoll.cli", "run", "-q", "--launcher", launcher, "-n", "1", "--tag"]
    line = [*run, "--log-dir", logs, "echo", *words]
    done = run_command(line, 120, cwd=tmp_path)
    assert done.stdout == f"[0] {' '.join(words)}\n", done
    assert (tmp_path / logs / "rank0.log").read_text() == f"{' '.join(words)}\n"
    assert [path.name for path in tmp_path.iterdir()] == [logs]
