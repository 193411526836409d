"""What must hold of the logs of a life's launches.

- A restart loads the newest good snapshot that was complete, bit for bit, if it survives the machines that were lost.
- The launcher ends soon after the job, with the right exit code, and leaves no rank behind.
- At each step, all ranks have the same weights, momentum, schedule and step count.
- A replacement serves metrics at its predecessor's port.
- No counter falls, and the audit log repeats no membership change or snapshot.
"""

import json
from collections import Counter, defaultdict

from .launch import require


def check_ranks(launch):
    """The ranks have one model and one step count, replacements too, and their monitoring is true."""
    for each in launch.logged("violation"):
        require(False, each["what"])
    by_step = defaultdict(set)
    for each in launch.logged("step"):
        by_step[each["step"]].add(json.dumps([each["state"], each["counted"]]))
    for step, states in by_step.items():
        require(len(states) == 1, f"the ranks differ at step {step}: {states}")
    for path in launch.folder.parent.glob(f"*/disk/{launch.audit}") if launch.audit else ():
        lines = [json.loads(line) for line in path.read_text().splitlines()]
        once = ("start", "join", "loss", "snapshot written", "snapshot loaded")
        counts = Counter((e["event"], e.get("member"), e.get("folder")) for e in lines if e["event"] in once)
        require(set(counts.values()) <= {1}, f"{path} repeats {[key for key in counts if counts[key] > 1]}")


class Snapshots:
    """Knows which snapshot the manual promises after the machines that were lost."""

    def __init__(self):
        self._saved = defaultdict(list)  # It maps a step to the states that were saved for it.
        self._newest, self._is_on_disks = None, False
        self._lost, self._rebooted = [], []  # Both hold pairs of a time and a host.

    def note(self, launch):
        saves = {each["step"]: each for each in launch.logged("save")}
        for step, each in saves.items():
            self._saved[step] += [each["state"]] if each["finite"] else []
        if good := [each for each in launch.logged("complete") if saves.get(each["step"], {}).get("finite")]:
            self._newest = min(good, key=lambda each: (-each["step"], each["time"]))
            closed = {each["host"] for each in launch.logged("close") if each["time"] > self._newest["time"]}
            self._is_on_disks = closed >= set(self._newest["hosts"])

    def lose(self, host, moment):
        self._lost.append((moment, host))

    def reboot(self, host, moment):
        self._rebooted.append((moment, host))

    def is_promised(self):
        """A part is lost only with its machine and the next one's replica."""
        if not self._newest:
            return False
        hosts = self._newest["hosts"]
        lost, rebooted = ({h for at, h in each if at > self._newest["time"]} for each in (self._lost, self._rebooted))
        gone = lost if self._is_on_disks else lost | rebooted
        return not any(own in lost and keeper in gone for own, keeper in zip(hosts, hosts[1:] + hosts[:1], strict=True))

    def check_load(self, launch):
        for each in (each for each in launch.logged("load") if not each["joins"]):
            if self.is_promised():
                wanted = self._newest["step"]
                require((each["step"] or 0) >= wanted, f"step {each['step']} was loaded, but {wanted} was complete")
            if each["step"] is not None and self.is_promised():
                require(each["state"] in self._saved[each["step"]], f"step {each['step']} is not as it was saved")
        if not self.is_promised():
            self._newest = None
