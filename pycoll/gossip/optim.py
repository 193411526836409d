"""Decentralised training: each rank steps alone, then averages its parameters with a few neighbours'."""

from collections.abc import Callable, Iterable
from typing import Any, Literal

import numpy as np
import torch

from ..base.arguments import check_flag, check_name, check_whole
from ..base.logger import log
from ..base.migrations import lift_gossip_optimizer
from ..codec import Codec
from ..codec.parse import named
from ..comm import Communicator, init
from ..errors import InvalidArgument
from ..optim.buckets import Named
from ..optim.checks.divergence import OptionWatch
from ..optim.local.flat import Flat
from ..optim.local.model_averaging import ModelAveragingOptimizer
from ..runtime.membership.confirmation import confirm
from ..runtime.membership.lineage import lineage_of
from ..runtime.membership.recovery import Recovery
from ..runtime.messages.agreement import agreement
from ..training.state.checkpoint import state_of
from ..training.state.state_dicts import VERSION, Entries
from .held import Held
from .mixing import Gossip
from .topology import Exponential, Topology

_OPTION_CHECK_INTERVAL = 32  # exchanges between two comparisons of the ranks' optimizer options


class GossipOptimizer(ModelAveragingOptimizer):
    """Wraps a torch optimizer: each rank steps locally, and then parameters are averaged with the neighbours'.

    ::

        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        optimizer = pycoll.gossip.GossipOptimizer(optimizer, model.named_parameters(), topology=pycoll.gossip.Ring())
        ...  # train as ever
        optimizer.average()  # now all ranks have the same model

    Ranks' models are close but never identical; :meth:`consensus_distance` measures how close. Momentum and other
    optimizer state stay local, and so do buffers (running statistics) until :meth:`average`.

    Args:
        optimizer: the optimizer to wrap. Its parameters are real-valued CPU tensors.
        named_parameters: ``model.named_parameters()``, for the names in messages.
        comm: the communicator, by default ``pycoll.init()``. Messages are sent on a duplicate of it.
        topology: defines each rank's neighbours.
        codec, gamma, push_sum: as in :class:`pycoll.gossip.Gossip`. With a codec no parameter may be float64.
        overlap: neighbours' parameters are transferred while the next step is computed, and are mixed in at its end
            (x(t + 1) = W x(t) - update(x(t)), decentralised SGD of Lian et al., arXiv 1705.09056); otherwise each step
            waits for them (x(t + 1) = W (x(t) - update(x(t)))).
        sync_every: the number of steps between exchanges.
        on_failure: with "continue", when ranks are lost, the survivors rebuild the topology, or use Exponential if it
            does not support their number. A rank that is some steps behind takes those steps without mixing.
        on_members: called after each membership change with the survivors' member numbers.

    Raises:
        InvalidArgument: an argument is invalid; the message names it.
        MismatchError: ranks have different models or arguments. Raised on every rank.
    """

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        named_parameters: Iterable[Named] | None = None,
        comm: Communicator | None = None,
        *,
        topology: Topology | None = None,
        codec: Codec | str | None = None,
        gamma: float | None = None,
        push_sum: bool = False,
        overlap: bool = False,
        sync_every: int = 1,
        on_failure: Literal["raise", "continue"] = "raise",
        on_members: Callable[[list[int]], object] | None = None,
    ) -> None:
        comm = init() if comm is None else comm
        with agreement(comm, "GossipOptimizer") as facts:
            check_whole("GossipOptimizer", "sync_every", sync_every, 1)
            check_flag("GossipOptimizer", "overlap", overlap)
            facts["on_failure"] = check_name("GossipOptimizer", "on_failure", on_failure, ("raise", "continue"))
            facts.update(
                sync_every=sync_every, overlap=overlap, **self._set_up(optimizer, named_parameters, named(codec))
            )
        self.goes_on, self._on_members = on_failure == "continue", on_members
        super().__init__(comm)
        self._follower.in_lockstep = False  # Until a Handover makes all ranks meet after each step.
        self._overlap, self._sync_every, self._steps = overlap, sync_every, 0
        if self.goes_on:
            self._recovery = Recovery(self._comm, on_members)
        self._resume_step = 0  # Earlier steps skip their exchanges, because other ranks are past them.
        self._flat = Flat(self._trained, "cpu")  # Exchanges send from host memory.
        self._held = Held(self._flat, overlap=overlap)
        self._options = OptionWatch("GossipOptimizer", self._comm, optimizer)
        self._gossip_options: dict[str, Any] = {"codec": codec, "gamma": gamma, "push_sum": push_sum}
        try:
            self.gossip = Gossip(
                Exponential() if topology is None else topology, comm=self._comm, **self._gossip_options
            )
        except Exception:
            self._comm.close()
            raise

    def _before_step(self, closure: Callable[[], Any] | None) -> None:
        self._held.follow(is_step=True)

    def _communicate(self) -> None:
        self._steps += 1
        if self._steps % self._sync_every == 0:
            self._with_recovery(self._mix, self._steps, confirmed=self._follower.in_lockstep)
        self._held.record()

    def _read_corrected_parameters(self) -> torch.Tensor:
        """Returns the flat parameters, after adding the correction of any exchange in flight."""
        x = self._flat.read()
        if self.gossip.under_way:
            self.gossip.finish(x)
            self._flat.read_into(x, self._held.replaced)
        return x

    def _mix(self) -> None:
        x = self._read_corrected_parameters()
        if self._overlap:
            self.gossip.start(x)
        else:
            self.gossip.mix(x)
        self._flat.write(x, self._held.frozen)
        self._held.restart()
        if self.gossip.step % _OPTION_CHECK_INTERVAL == 0:
            self._options.post(self.own_options)  # It completes by the next check, so no step waits for all ranks.

    def average(self) -> None:
        """Gives all ranks the mean of their parameters, and rank 0's buffers. Collective; an allreduce."""

        def average() -> None:
            self._flat.write(self.gossip.average(self._read_corrected_parameters()))
            self._options.post(self.own_options)
            self._options.wait()

        self._held.follow(is_step=False)
        self._with_recovery(average, self._steps + 1)
        self._held.record()
        self._model.synchronize(lambda work: self._with_recovery(lambda: work(self._comm), self._steps + 1))

    def _with_recovery(self, work: Callable[[], Any], step: int, confirmed: bool = True) -> Any:
        """Runs `work`, and with on_failure="continue" repeats it until no rank is lost during it.

        step: the training step that `work` belongs to. `work` is skipped if, after a loss, the survivors resume their
            exchanges at a later step.
        confirmed: whether the ranks confirm success to each other, so that none returns while another still needs it
            for recovery.
        """
        if not self.goes_on:
            return work()
        return self._recovery.run(
            lambda: work() if step >= self._resume_step else None,
            regroup=lambda comm: self._regroup(comm, step),
            release=lambda: self.gossip.close(),  # This tells its neighbours of the loss, if they do not know.
            confirmed=confirmed,
        )

    def _regroup(self, comm: Communicator, step: int) -> None:
        """Rebuilds the topology over the surviving ranks. Exchanges resume at the highest `step` of any survivor."""
        self._comm = comm
        self._resume_step = int(comm.allreduce(np.array([step]), "max")[0])
        self._rebuild_gossip()
        confirm(comm)

    def move(self, comm: Communicator) -> None:
        """Switches to the communicator `comm`. Collective over `comm`; a newcomer then loads a common_state()."""
        if not self.goes_on:
            super().move(comm)  # The base class raises an error.
        self.gossip.close()
        self._comm = lineage_of(self._comm).move(comm)
        self._recovery, self._resume_step = Recovery(self._comm, self._on_members), 0
        self._model.restart()
        self._rebuild_gossip()

    def _barrier(self) -> None:
        self._with_recovery(lambda: self._comm.barrier(), self._steps + 1)

    def _rebuild_gossip(self) -> None:
        self._options.move(self._comm)
        self.gossip = Gossip(
            _topology_for_size(self.gossip.topology, self._comm.size), comm=self._comm, **self._gossip_options
        )

    def common_state(self) -> Any:
        """Returns the wrapped optimizer's state, and how many steps were taken."""
        return {**self.optimizer.state_dict(), "steps": self._steps}

    def load_common_state(self, state: Any) -> None:
        """Loads the result of another rank's common_state()."""
        self._steps = state["steps"]
        self.optimizer.load_state_dict({name: value for name, value in state.items() if name != "steps"})

    def consensus_distance(self) -> float:
        """Returns the root mean square, over ranks, of the parameters' distance from their mean.

        Collective: an allreduce.
        """
        distance: float = self._with_recovery(
            lambda: self.gossip.consensus_distance(self._flat.read()), self._steps + 1
        )
        return distance

    @property
    def spectral_gap(self) -> float:
        """The rate at which exchanges without a codec converge to consensus. See Topology.spectral_gap."""
        return self.gossip.spectral_gap

    def state_dict(self) -> dict[str, Any]:
        """Returns the wrapped optimizer's state, and under the key ``"pycoll"`` that of the exchanges.

        Both differ from rank to rank, as parameters do, so each rank saves its own.
        """
        own = {"version": VERSION, "steps": self._steps, "gossip": self.gossip.state_dict()}
        return self._state_with({**own, "resets": self._held.state_dict()})

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Loads a full_state_dict(), or a state_dict() saved by this rank with the same number of ranks. Load each
        rank's parameters yourself. Raises InvalidArgument for the state of another rank or of a plain optimizer."""
        self._restore(state_dict, self._load)

    def _load(self, state_dict: dict[str, Any]) -> None:
        state_dict = lift_gossip_optimizer(state_of(state_dict, self._comm.rank), len(self._flat.parameters))
        saved = Entries("GossipOptimizer", state_dict, self._comm.rank)
        if "pycoll" in state_dict:
            saved.part("pycoll").versioned()
        loaded = self.gossip._parse_state(self._pycoll_entry(state_dict, "gossip")["gossip"])
        steps = saved.part("pycoll").whole("steps")
        self._held.check(saved.part("pycoll").part("resets"))
        saved.part("state")
        saved.get("param_groups")
        self.optimizer.load_state_dict(state_dict)
        self.gossip._load_parsed(loaded)
        self._held.load_state_dict(state_dict["pycoll"]["resets"])
        self._steps, self._resume_step = steps, 0

    def _from_snapshot(self, state: dict[str, Any], readers: object) -> dict[str, Any]:
        """Validates and returns an optimizer state that a Snapshot has read, before the Snapshot loads anything.

        Raises InvalidArgument if the state is damaged, or was saved by another rank or number of ranks.
        """
        self.gossip._parse_state(self._pycoll_entry(state, "gossip")["gossip"])
        return state

    def stats(self) -> dict[str, Any]:
        """Returns ``comm.stats``, plus this rank's counts of exchanges, sent messages and bytes: see Gossip.stats."""
        return dict(self.gossip.stats())

    def close(self) -> None:
        """Closes the communicators; the wrapped optimizer stays usable."""
        self.gossip.close()
        super().close()


def _topology_for_size(topology: Topology, size: int) -> Topology:
    """Returns the topology if it supports `size` ranks, and otherwise Exponential."""
    try:
        topology.check(size)
        return topology
    except InvalidArgument as error:
        log.info("GossipOptimizer: falls back to the Exponential topology: %s", error)
        return Exponential()


__all__ = ["GossipOptimizer"]
