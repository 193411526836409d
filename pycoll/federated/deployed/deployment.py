"""The settings that make a process the server of a deployed federation, or one of its parties."""

from __future__ import annotations

import json
import math
import os
import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import KW_ONLY, asdict, dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

from ...base.arguments import check_number, check_whole
from ...base.logger import log
from ...errors import InvalidArgument
from ...runtime.environment import variables
from ...runtime.environment.settings import set_up_logging
from ...runtime.security.data_keys import Encrypt
from ...runtime.security.key import Key
from ..ranges import check_finite

if TYPE_CHECKING:
    from ...runtime.security.guard import Guard

#: The environment variable in which `pycoll federate` passes the deployment to the script that it starts.
VARIABLE = "PYCOLL_RUN_FEDERATION"
Place = str | os.PathLike[str] | None


@dataclass(frozen=True)
class Server:
    """The server of a deployed federation, for ``Federation(..., deployment=)``; `pycoll federate serve` makes one.

    port, host: where the server listens; "" is all interfaces.

    parties: the names in the parties' certificates; a party's place in the list is its client number.

    identity: a folder made by `pycoll keys`, with a certificate of the role "member"; by default PYCOLL_IDENTITY.

    state: a file that is written after each round, and that a restarted server resumes from. A method with privacy
    requires it.

    encrypt: the key that encrypts the state file.

    audit: the path of the audit log; by default PYCOLL_AUDIT.

    least: the minimum number of parties for a round; by default the fewest that the method needs.

    wait: seconds that a starting server waits for the remaining parties once `least` have connected.

    silence: seconds without a message or heartbeat after which either end disconnects.

    timeout: seconds that the server waits for `least` parties before it raises Timeout, and for answers if the method
    has no deadline.
    """

    port: int
    parties: Sequence[str]
    identity: Place = None
    state: Place = None
    encrypt: Encrypt = field(default=None, repr=False)
    audit: Place = None
    host: str = ""
    least: int | None = None
    wait: float = 60.0
    silence: float = 30.0
    timeout: float = 3600.0

    def __post_init__(self) -> None:
        from ...runtime.security.certificates import check_party

        check_whole("Server", "port", self.port, 1, 65535)
        names = self.parties
        if not (isinstance(names, (list, tuple)) and names and all(isinstance(name, str) for name in names)):
            raise InvalidArgument(f"Server: parties is {names!r}, wanted a list of the names in their certificates")
        name, times = Counter(check_party("Server", name) for name in names).most_common(1)[0]
        if times > 1:
            raise InvalidArgument(f"Server: parties has {name!r} {times} times, wanted each name once")
        if self.least is not None:
            check_whole("Server", "least", self.least, 1, len(names))
        check_number("Server", "wait", self.wait, least=0)
        check_number("Server", "silence", self.silence, above=0, below=math.inf)
        check_number("Server", "timeout", self.timeout, above=0)
        if self.encrypt and not self.state:
            raise InvalidArgument("Server: encrypt is given without state, wanted a file to encrypt")


@dataclass(frozen=True)
class Party:
    """A party of a deployed federation, for ``Federation(..., deployment=)``; `pycoll federate join` makes one.

    address: "host:port" of the server. The server's certificate must have the name "server", or the only name under
    `join` in the party's policy.

    identity: a folder made by `pycoll keys`, with a certificate of the role "client"; by default PYCOLL_IDENTITY.

    state: a file that keeps the party's privacy ledger and error-feedback residual across restarts. A method with
    privacy requires it.

    encrypt: the key that encrypts the state file.

    timeout: seconds that the party keeps trying to connect before it raises Timeout.

    budget: the party refuses a round that would raise its own epsilon at `delta` above this value; needs `state`.
    least_noise: the party refuses a method whose privacy has less noise than this. See docs/systems/federated.md.
    """

    address: str
    identity: Place = None
    state: Place = None
    encrypt: Encrypt = field(default=None, repr=False)
    timeout: float = 3600.0
    _: KW_ONLY
    budget: float | None = None
    delta: float = 1e-5
    least_noise: float | None = None

    def __post_init__(self) -> None:
        found = isinstance(self.address, str) and re.fullmatch(r"[^\s/@]+:([0-9]{1,5})", self.address)
        if not found or not 0 < int(found[1]) < 1 << 16:
            raise InvalidArgument(f"Party: address is {self.address!r}, wanted the server's host:port")
        check_number("Party", "timeout", self.timeout, above=0)
        check_finite("Party", "delta", self.delta, above=0, below=1)
        for name, limit in ("budget", self.budget), ("least_noise", self.least_noise):
            if limit is not None:
                check_finite("Party", name, limit, above=0)
        if self.budget and not self.state:
            raise InvalidArgument("Party: budget is given without state, wanted a file so that no restart resets it")
        if self.encrypt and not self.state:
            raise InvalidArgument("Party: encrypt is given without state, wanted a file to encrypt")


def as_text(deployment: Server | Party) -> str:
    """Returns the deployment as JSON, for the environment variable VARIABLE."""
    return json.dumps(asdict(deployment), default=os.fspath)


def deployment_of(given: object, ranks: int) -> Server | Party | None:
    """Returns the given deployment, or else the one that `pycoll federate` has put in the environment, or None.

    Raises InvalidArgument if it is not a valid Server or Party, or if `ranks`, the world size, is above 1.
    """
    if given is None and (text := variables.text(VARIABLE)):
        settings = json.loads(text)
        given = Server(**settings) if "parties" in settings else Party(**settings)
    if given is None:
        return None
    if not isinstance(given, (Server, Party)):
        raise InvalidArgument(f"Federation: deployment is {given!r}, wanted a Server, a Party or None")
    if ranks > 1:
        raise InvalidArgument(f"Federation: comm has {ranks} ranks, wanted none for a {type(given).__name__}")
    given.__post_init__()  # An unpickled object has not been validated.
    set_up_logging()
    return given


def path_of(given: Place, variable: str = "") -> Path | None:
    """Returns `given` as an absolute path, since the program may change directory.

    If no path is given, it returns the one in the environment variable `variable`, or None.
    """
    return Path(given).expanduser().absolute() if given else variables.path(variable)


def guard_of(deployment: Server | Party) -> Guard:
    """Returns the Guard, which holds the credentials and access policy of this server or party.

    Raises InvalidArgument if there is no certificate, or if the other side would refuse it.
    """
    from ...runtime.security.rank_guard import Sources, guard_of_rank

    caller, is_server = type(deployment).__name__, isinstance(deployment, Server)
    if not (folder := path_of(deployment.identity, "PYCOLL_IDENTITY")):
        raise InvalidArgument(f"{caller}: there is no identity, wanted a folder with a certificate from `pycoll keys`")
    audit = path_of(deployment.audit, "PYCOLL_AUDIT") if isinstance(deployment, Server) else None
    guard = guard_of_rank(Sources("", folder, variables.path("PYCOLL_POLICY"), audit), caller)
    if flaw := guard.credentials.flaw("ssl_server" if is_server else "ssl_client"):
        raise InvalidArgument(f"{caller}: the certificate of {guard.identity} {flaw}")
    if denial := guard.denial(guard.identity, ["join" if is_server else "train"]):
        raise InvalidArgument(f"{caller}: {denial.sentence}{'' if is_server else '; wanted the role client'}")
    if isinstance(deployment, Server) and (unknown := guard.policy.denied_beyond(deployment.parties)):
        log.warning(
            "Server: the policy denies %s, but no party has such a name; check the spelling", ", ".join(unknown)
        )
    return guard


def key_of(guard: Guard) -> Key:
    """Returns the Key that authenticates the connections between the server and its parties.

    Its audience is "federation", so that another service certified by the same CA cannot pose as the server.
    """
    return Key("", "given", guard, "federation")
