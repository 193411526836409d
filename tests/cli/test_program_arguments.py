"""Every command that takes a program drops one separator, as torchrun does, and passes all other words on."""

import pytest

from pycoll import cli

COMMANDS = ["run -n 1", "run -m", "federate serve --port 1 --parties a", "federate join --server localhost:1"]
ARRIVES = {
    "train -- --lr 1": "--lr 1",
    "train --": "",
    "train -- -- --t": "-- --t",
    "train --t -- --h": "--t -- --h",
    "-- train --lr 1": "--lr 1",
    "-- train -- --lr 1": "-- --lr 1",
}


@pytest.mark.quick
@pytest.mark.parametrize("command", COMMANDS)
def test_one_separator_is_dropped(command: str, monkeypatch: pytest.MonkeyPatch) -> None:
    for module in ("run.launch", "federate"):
        monkeypatch.setattr(f"pycoll.cli.{module}.main", lambda args: " ".join(args.arguments))
    assert {words: cli.main(f"{command} {words}".split()) for words in ARRIVES} == ARRIVES
