"""The settings of a federation's algorithm, which are the same on all ranks."""

from dataclasses import KW_ONLY, dataclass, field, fields
from typing import Any

from ..base.arguments import check_number, check_whole
from ..base.migrations import lift_added_fields
from ..codec import Codec
from ..codec.parse import named
from ..errors import InvalidArgument
from ..runtime.messages.fingerprint import fingerprint
from .aggregate import Aggregate, Mean
from .fusion import Distill, Fisher
from .optimizer import FedAvg
from .privacy import Central, Privacy
from .ranges import check_bits, check_finite, check_fraction
from .sampling import Dropout, Everyone, Poisson, Sample


@dataclass(frozen=True)
class Secure:
    """Secure aggregation (pycoll.federated.secure); needs the package `cryptography`.

    survivors: the fraction of a round's clients that must stay to the end; the larger it is, the more clients must
    collude with the server to reveal an update.

    bits: the width of the transmitted integers, 32 or 64.

    range: the largest magnitude that an element of an update may have; a smaller range gives finer quantization. Once a
    client's update * samples exceeds it, the federation widens its sums to 64 bits.
    """

    survivors: float = 2 / 3
    bits: int = 32
    range: float = 1024.0

    def __post_init__(self) -> None:
        try:
            check_fraction("Secure", "survivors", self.survivors)
            check_finite("Secure", "range", self.range, above=0)
            object.__setattr__(self, "bits", check_bits("Secure", self.bits))
        except InvalidArgument:
            raise InvalidArgument(
                f"Secure: got survivors {self.survivors!r}, bits {self.bits!r}, range {self.range!r}; wanted above 0 "
                "and at most 1, 32 or 64, a finite number above 0"
            ) from None

    def check(self, clients: int) -> None:
        """Raises InvalidArgument if a fixed-point sum over this many clients would have too few fractional bits."""
        from .secure import FixedPoint

        FixedPoint(self.bits, self.range, clients)


@dataclass(frozen=True)
class Method:
    """The algorithm of a federation. The defaults are FedAvg over all clients.

    aggregate: how the clients' updates are combined.

    optimizer: how the server applies the combined update.

    sample: how a round selects clients.

    dropout: f(round, client), True if a selected client leaves the round (to simulate dropouts).

    deadline: seconds that a round, or each step of a secure round, waits for answers; later answers are ignored. With
    None, the communicator's timeout applies, and exceeding it is an error; a deployed server waits for Server.timeout.

    codec: compresses the updates (docs/reference/codecs.md).

    feedback: whether the compression error is stored with the client and added to its next update.

    secure, privacy: see their classes; with privacy, all clients have equal weight.

    seed: seeds client selection, which only the server performs; the same seed gives the same selection. None means 0,
    or with privacy a seed from the system's entropy, because privacy accounting assumes a secret selection.

    downlink: a codec, such as "int8", that quantizes the parameters sent to clients; the server keeps the exact ones.

    evaluate_every: the interval in rounds at which all clients evaluate the model on their test data; 0 is never. With
    Local privacy, only the server may evaluate, on a central test set.

    count_labels: the number of classes whose samples are counted in round 0, by a secure sum over all clients; 0 is
    none.

    max_norm: an update with a larger L2 norm is scaled down to this norm.

    max_samples: caps the number of samples by which a client's update is weighted.

    The server enforces max_norm and max_samples. Under `secure` the clients do, and the server can bound only the sums.
    """

    aggregate: Aggregate = field(default_factory=Mean)
    optimizer: FedAvg = field(default_factory=FedAvg)
    sample: Sample = field(default_factory=Everyone)
    dropout: Dropout | None = None
    deadline: float | None = None
    codec: Codec | None = None
    feedback: bool = True
    secure: Secure | None = None
    privacy: Privacy | None = None
    seed: int | None = None
    _: KW_ONLY
    downlink: Codec | None = None
    evaluate_every: int = 0
    count_labels: int = 0
    max_norm: float | None = None
    max_samples: int | None = None

    def __post_init__(self) -> None:
        object.__setattr__(self, "codec", named(self.codec))
        object.__setattr__(self, "downlink", named(self.downlink))
        self._check_types()
        mean = isinstance(self.aggregate, Mean)
        if self.secure and not mean:
            raise InvalidArgument(f"Method: secure aggregation gives sums only, and {self.aggregate} needs each update")
        if self.secure and self.codec:
            raise InvalidArgument("Method: secure aggregation sends integers modulo 2^bits, which no codec encodes")
        if isinstance(self.privacy, Central):
            if not mean:
                raise InvalidArgument(
                    f"Method: central privacy requires a sum, which {self.aggregate} is not; use Local"
                )
            if not isinstance(self.sample, (Everyone, Poisson)):
                raise InvalidArgument(f"Method: privacy accounting needs Poisson or Everyone, got {self.sample}")
        if self.privacy and self.codec:
            # Neither the residual of error feedback nor the decoded update is clipped.
            raise InvalidArgument(
                "Method: a codec after clipping could exceed the clipping norm; use one of codec and privacy"
            )
        if self.privacy and (self.count_labels or isinstance(self.aggregate, Fisher)):
            what = "label counts" if self.count_labels else "Fisher information"
            raise InvalidArgument(f"Method: privacy adds no noise to {what}; use one of the two")
        if self.deadline is not None:
            check_number("Method", "deadline", self.deadline, above=0)
        if self.max_norm is not None:
            check_number("Method", "max_norm", self.max_norm, above=0)
        if self.max_samples is not None:
            check_whole("Method", "max_samples", self.max_samples, 1)

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(lift_added_fields(state, Method()))

    def facts(self) -> dict[str, str]:
        """Returns fingerprints of the settings that all ranks must agree on.

        It omits `dropout`, which is a function, and what only the server uses and may keep secret: `seed` and Distill's
        fields.
        """
        facts = {f.name: getattr(self, f.name) for f in fields(self) if f.name not in ("dropout", "seed")}
        if isinstance(self.aggregate, Distill):  # Only the server has its data.
            facts["aggregate"] = type(self.aggregate)
        return {name: fingerprint(fact) for name, fact in facts.items()}

    def _check_types(self) -> None:
        for name, kind, wanted in (
            ("aggregate", Aggregate, "an Aggregate, for example Mean()"),
            ("optimizer", FedAvg, "a FedAvg, for example FedAdam()"),
            ("sample", Sample, "a Sample, for example Uniform(20)"),
            ("codec", Codec | None, "a Codec, for example Int8(), or None"),
            ("secure", Secure | None, "a Secure, for example Secure(), or None"),
            ("privacy", Privacy | None, "a Privacy, for example Central(1.0, 1.0), or None"),
        ):
            if not isinstance(getattr(self, name), kind):
                raise InvalidArgument(f"Method: {name} is {getattr(self, name)!r}, wanted {wanted}")
        # Clients cannot train from a model of which most elements are left out, or only signs are kept.
        down = self.downlink
        if down is not None and not (isinstance(down, Codec) and down.keeps_every_element and down.encodes_alone):
            raise InvalidArgument(f"Method: downlink is {down!r}, wanted Cast(), Fp8(), Int8(), Int4() or None")
        if self.dropout is not None and not callable(self.dropout):
            raise InvalidArgument(
                f"Method: dropout is {self.dropout!r}, wanted a function of round and client, or None"
            )
        if self.seed is not None:
            check_whole("Method", "seed", self.seed, 0)
        check_whole("Method", "evaluate_every", self.evaluate_every, 0)
        check_whole("Method", "count_labels", self.count_labels, 0)
