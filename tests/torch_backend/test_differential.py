"""Drawn programs have the same outcomes over pycoll as over Gloo, and the comparison notices when they do not."""

import subprocess
import sys
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

pytest.importorskip("torch", minversion="2.13")  # The programs use this version's names of calls.

from differential.compare import compare
from differential.differences import Difference
from differential.draw import draw_program, setting_of
from differential.events import compare as event_compare
from differential.events import draw as event_draw
from differential.events import ranks as event_ranks
from differential.events import script
from differential.operands import Dice, Operands
from differential.program import Part, Program, Step
from differential.ranks import Job
from differential.runtime import Raised

TESTS = Path(__file__).parents[1]
SECONDS = 60


def test_each_difference_is_documented():
    page = " ".join((TESTS.parent / "docs" / "reference" / "torch.md").read_text().split())
    assert [difference.phrase for difference in Difference if difference.phrase not in page] == []


@pytest.mark.parametrize("draw", [draw_program, event_draw.draw_program], ids=["calls", "events"])
def test_a_seed_draws_the_same_programs_again(draw):
    first, again, other = ([draw(seed, index).sources for index in range(30)] for seed in (1, 1, 2))
    assert first == again != other


def assert_agreement(count: int, *arguments: str) -> None:
    command = [sys.executable, "-m", "differential", "--hang", str(SECONDS), *arguments]
    done = subprocess.run(command, cwd=TESTS, timeout=500, stdout=subprocess.PIPE, text=True)
    assert done.returncode == 0, done.stdout
    assert f"{count} programs, 0 with differences" in done.stdout


@pytest.mark.slow
def test_drawn_programs_agree_with_gloo():
    assert_agreement(300, "--count", "300", "--events", "0", "--seed", "1")


@pytest.mark.slow
def test_each_kind_of_event_agrees_with_gloo():
    missing = {(scene.__name__, backend) for scene in event_draw.SCENES for backend in ("pycoll", "switch")}
    missing |= {(ending.__name__, "switch") for ending in event_draw.ENDINGS}  # These are too slow to run twice.
    names = []
    for index in range(100_000):
        program = event_draw.draw_program(1, index)
        if found := missing & {(scene, setting_of(index).backend) for scene in program.scenes}:
            names.append(program.name)
            if not (missing := missing - found):
                break
    assert not missing
    assert_agreement(len(names), "--replay", *names)


@pytest.fixture(scope="module")
def jobs():
    with closing(Job("gloo", 2, "shm")) as gloo, closing(Job("pycoll", 2, "shm")) as ours:
        yield gloo, ours


def a_sum(layout: str) -> Program:
    step = Step(0, "world", {0: Part(), 1: Part()}, "all_reduce")
    draw = Operands(Dice(0), step, alone=True)
    draw.dtype, draw.op, draw.layouts, draw.kinds = "float32", "SUM", [layout], ["tensor"]
    tensors = [draw.output(rank, (8,)) for rank in draw.ranks]
    for tensor in tensors:
        tensor.expect(draw.reduced, tensors)
    source = "x = tensor{}\nr0 = dist.all_reduce(x)\ncheck(0)"
    return Program("sum", [step], [source.format((x.name, *x.part.tensors[x.name])) for x in tensors])


def run(job: Job, program: Program, planted: str = "", seconds: float = SECONDS):
    first, second = program.sources
    job.submit(replace(program, sources=[first, second.replace("check", f"{planted}\ncheck")]))
    return job.result(program, seconds)


@pytest.mark.parametrize(
    ("layout", "planted", "fault"),
    [
        ("plain", "x.data[5] += 1", "from element 5 on"),
        ("offset", "x._base.data[0] += 1", "from element 0 on"),
        ("strided", "x.data[5] += 1", "x0_0, rank 1"),  # Gloo is wrong here too, which is no excuse.
        ("plain", "x += 0", "x0_0.version"),
        ("plain", "r0 = 1", "Gloo has None, pycoll 1"),
        ("plain", "import warnings; warnings.warn('planted')", "UserWarning: planted"),
        ("plain", "1 / 0", "only pycoll raises ZeroDivisionError"),
        ("plain", "import os; os._exit(1)", "pycoll crashes on rank 1"),
        ("plain", "poll(lambda: False)", "pycoll hangs"),
    ],
)
def test_a_planted_fault_is_caught_and_the_next_program_runs(jobs, layout, planted, fault):
    (gloo, ours), program = jobs, a_sum(layout)
    wanted = run(gloo, program)
    came = run(ours, program, planted, 0.2 if "hangs" in fault else SECONDS)
    assert fault in "\n".join(compare(program, wanted, came).faults)
    assert compare(program, wanted, run(ours, program)).faults == []


def test_the_reference_judges_where_gloo_refuses(jobs):
    program, refusal = a_sum("plain"), Raised("Invalid scalar type")
    assert compare(program, refusal, run(jobs[1], program)).faults == []
    assert "the reference has" in compare(program, refusal, run(jobs[1], program, "x.data[5] += 1")).faults[0]


@pytest.fixture(scope="module")
def run_events():
    def run(last_lines: str, seconds: float = SECONDS):
        program = script.Program("planted", [], ["note('turn', 1)", f"note('turn', 1)\n{last_lines}"], None)
        job.submit(program)
        return job.result(program, seconds)

    with closing(event_ranks.Job("switch", 2, "shm")) as job:
        yield run


@pytest.mark.parametrize(
    ("planted", "fault"),
    [
        ("note('turn', 2)", "turn, rank 1: Gloo has 1, pycoll 2"),
        ("note('lost_peer.between survivors 1', attempt(lambda: torch.ones(-1)))", "pycoll raises a RuntimeError"),
        ("torch.ones(40 << 20)", "growth of the peak memory"),
        ("1 / 0", "pycoll raises ZeroDivisionError"),
        ("os._exit(4)", "pycoll ends with code 4"),
        ("hear(0)", "pycoll hangs on ranks"),
    ],
)
def test_a_planted_fault_among_events_is_caught(run_events, planted, fault):
    wanted = run_events("")
    assert event_compare.compare("switch", wanted, run_events("")).faults == []
    came = run_events(planted, seconds=0.2 if "hangs" in fault else SECONDS)
    assert fault in "\n".join(event_compare.compare("switch", wanted, came).faults)
