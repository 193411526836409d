"""A federation's privacy accounting: restores the ledger from a checkpoint, computes epsilon, checks the method."""

from ..base.arguments import check_whole
from ..base.logger import log
from ..errors import InvalidArgument
from ..training.state.state_dicts import Entries
from .ledger import COUNT_LIMIT, Ledger, counts_in
from .method import Method
from .privacy import NO_PRIVACY, Central, Local, Mechanism, Privacy
from .ranges import check_delta
from .sampling import Everyone


def restore(ledger: Ledger, saved: Entries, present: Mechanism) -> None:
    """Merges the privacy ledger in a server's state dict into `ledger`.

    Raises InvalidArgument, and changes nothing, if the saved ledger is damaged or of a newer version. A state dict
    without a ledger has only counts of rounds, which are assumed to have run with the `present` mechanism.
    """
    if "ledger" in saved.state:
        ledger.merge(counts_in(saved.part("ledger")))
    else:
        rounds, entries = saved.whole("round"), saved.part("asked")
        asked = {client: entries.whole(client) for client in entries.state} or {0: rounds}
        # Each exit of a deployed server may have interrupted a round whose updates had already been sent.
        interrupted = 1 + saved.part("server").whole("restarts") if "server" in saved.state else 0
        for client in asked:
            check_whole("Federation", "a client in the state's 'asked'", client, 0, COUNT_LIMIT - 1)
        most = check_whole(
            "Federation", "the state's round", max(rounds, *asked.values()) + interrupted, 0, COUNT_LIMIT - 1
        )
        ledger.assume(present, most, {client: n + interrupted for client, n in asked.items()})
    if present != NO_PRIVACY:
        ledger.warn_of_assumption()


def spent_epsilon(ledger: Ledger, privacy: Privacy | None, delta: float) -> float:
    """Returns the epsilon that the ledger's rounds have spent.

    Raises InvalidArgument for a wrong delta, and if neither the method nor any past round has privacy.
    """
    delta = check_delta(delta)
    if privacy is None and ledger.rounds().keys() <= {NO_PRIVACY}:
        raise InvalidArgument("epsilon: the method has no privacy")
    spent = ledger.spent()
    if privacy and len(spent) == 1:
        ((mechanism, rounds),) = spent.items()
        if mechanism == Mechanism.of(privacy, privacy, mechanism.rate):  # A subclass may have its own accountant.
            return privacy.epsilon(delta, mechanism.rate, rounds)
    return ledger.accountant.epsilon(spent, delta)


def check_local(method: Method, agreed: Privacy | None, *, has_central_test: bool) -> None:
    """Raises InvalidArgument if the server's method would have clients with Local privacy send data without noise.

    Such data is test metrics or label counts.
    agreed: the privacy that the clients apply.
    """
    if not isinstance(agreed, Local):
        return
    if method.evaluate_every and not has_central_test:
        raise InvalidArgument(
            "Federation: Local privacy adds no noise to the clients' metrics; wanted a central test set on the server, "
            "as test=(x, y), or evaluate_every=0 and an evaluation in on_round"
        )
    if method.count_labels:
        raise InvalidArgument("Federation: Local privacy adds no noise to label counts; wanted count_labels=0")


def check_deployed(method: Method, agreed: Privacy | None) -> None:
    """Raises InvalidArgument if a deployed method has seeded noise, or less noise than `agreed`.

    agreed: the privacy with which the parties keep their ledgers.
    """
    privacy = method.privacy
    used, promised = Mechanism.of(agreed, privacy, 1), Mechanism.of(agreed, agreed, 1)
    if used.noise < promised.noise:
        raise InvalidArgument(f"Federation: the server's method has {used}, wanted {promised} as its parties have")
    if privacy and privacy.seed is not None:
        raise InvalidArgument(
            f"Federation: the noise of {type(privacy).__name__} has a seed, by which it can be removed; wanted "
            "seed=None in a deployment"
        )
    if isinstance(privacy, Central) and method.seed is not None and not isinstance(method.sample, Everyone):
        log.warning("federation: the sampling has a seed, and epsilon does not hold against anyone who knows it")
