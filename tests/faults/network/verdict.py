"""What went wrong in a job, by what was done to it and what its processes wrote down."""

from collections.abc import Callable, Iterator

from support.namespaces import Hosts

from .job import SOON, TIMEOUT, Event, Job, Layout, Stuck
from .quorum import quorums


def run(hosts: Hosts, layout: Layout, faults: Callable[[Job], object], soon: float = SOON) -> tuple[Job, str, str]:
    """Starts a job, calls faults(job), and waits until all go on, if the network is whole then.

    Returns the job, and the kind and the text of the worst complaint; both are empty if all is well.
    """
    stuck = ""
    with Job(hosts, layout, soon) as job:
        try:
            job.until(lambda: job.noted("sum") or job.noted("ended"), TIMEOUT * soon)
            job.all_go_on()
            job.quorum_goes_on()  # Members learn each other's addresses in their first grow().
            faults(job)
            if job.damage.whole:
                job.all_go_on()
        except Stuck as error:
            stuck = str(error)
    for kind, text in complaints(job, stuck):
        return job, kind, f"{text}\n{timeline(job)}"
    return job, "", ""


def complaints(job: Job, stuck: str) -> Iterator[tuple[str, str]]:
    """The worst first."""
    for event in job.noted("ended"):
        if event["wrong"]:
            yield "wrong result", f"process {event['rank']}: {event['text']}"
    for name, key, value in (("sum", "step", "parts"), ("members", "generation", "members")):
        first: dict[int, Event] = {}
        for event in job.noted(name):
            other = first.setdefault(event[key], event)
            if other[value] != event[value]:
                both = [f"{each[value]} on process {each['rank']}" for each in (other, event)]
                yield "split brain", f"{key} {event[key]} has the {value} {' and '.join(both)}"
    for event in job.noted("ended"):
        yield "needless end", f"process {event['rank']} ended with {event['text']}"
    if job.may_end:
        return
    for event in job.noted("removed"):
        if not _may_be_removed(job, event):
            yield "needless removal", f"process {event['rank']} was in every quorum, and raised: {event['text']}"
    if stuck:
        yield "stall", stuck
    if (seconds := slowest_notice(job)) and seconds > job.soon:
        yield "late", f"a removed rank raised PartitionLost {seconds:.1f} s after the network was whole"


def _may_be_removed(job: Job, removal: Event) -> bool:
    """Whether some damage that lasted left a quorum without this process, or none at all."""
    reports = [event for event in job.noted("members") if event["at"] < removal["at"]]
    process_of = {event["member"]: event["rank"] for event in job.noted("members")}
    generations = {tuple(process_of.get(member) for member in event["members"]) for event in reports}
    harmed = [damage for damage in job.history if not damage.whole and damage.since < removal["at"]]
    healed = min(
        (each.since for each in job.history if harmed and each.whole and each.since > harmed[-1].since), default=0
    )
    if not harmed or 0 < healed < harmed[0].since + job.layout.patience / 2:
        return False
    for generation in generations:
        members = [process for process in generation if process is not None]
        for damage in harmed if removal["rank"] in members else []:
            found = quorums(members, job.places, damage)
            if not found or any(removal["rank"] not in quorum for quorum in found):
                return True
    return False


def slowest_notice(job: Job) -> float | None:
    """The longest that a removed process could have been told, and was not, in seconds."""
    seconds = []
    for event in job.noted("removed"):
        damage = [each for each in job.history if each.since < event["at"]][-1]
        if damage.whole:
            # A member that was stopped just before a meeting with newcomers looks for it until its time is up.
            meetings = job.said(rf"process {event['rank']} gave up a join: .* could not connect to rank", damage.since)
            free = [damage.since, job.late_until[event["rank"]], *(at for at, _ in meetings[:1])]
            seconds.append(max(event["at"] - max(free), 0))
    return max(seconds, default=None)


def timeline(job: Job) -> str:
    """What was done and what came of it, with seconds since the start. Of the sums, each process's last one."""
    last = {event["rank"]: event for event in job.noted("sum")}
    lines = list(job.diary)
    for event in [*(each for each in job.events if each["event"] not in ("sum", "grows", "ready")), *last.values()]:
        facts = [
            f"{name} {event[name]}" for name in ("generation", "member", "members", "step", "text") if name in event
        ]
        lines.append((event["at"], f"process {event['rank']} {event['event']}: {', '.join(facts)}"))
    return "\n".join(f"{at - job.history[0].since:7.3f} {text}" for at, text in sorted(lines, key=lambda line: line[0]))
