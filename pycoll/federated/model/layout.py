"""Which of a model's tensors make up the flat array that a federation exchanges, and digests of the others."""

import hashlib
from typing import Any

import numpy as np
import torch

from ...base.device_arrays import lacks_storage
from ...errors import InvalidArgument
from .buffers import Buffers, bytes_of

_TRAINABLE_DTYPES = (torch.float16, torch.bfloat16, torch.float32, torch.float64, torch.complex64, torch.complex128)
_MAX_FACTS = 16  # for each list of tensors, because a handshake has at most 16 KiB


class Layout:
    """Maps a model to a flat array: the trainable parameters and then the averaged buffers, each in row-major order.

    The user's program sees a longer array, of the tensors named in `with_frozen`. Like parameters_to_vector, that array
    also has the frozen parameters of the trained dtype. After include_frozen(), these are exchanged too.
    Raises InvalidArgument if the model has no parameters, or unusable ones, such as lazy, meta or sharded parameters.
    """

    def __init__(self, model: torch.nn.Module, buffers: Buffers) -> None:
        parameters = dict(model.named_parameters())
        self.model, self.buffers, self.has_frozen = model, buffers, False
        self._trained = [name for name, each in parameters.items() if each.requires_grad] or list(parameters)
        _check_parameters(parameters, self._trained)
        self._averaged = buffers.named("average")
        self.names = self.at_start = self._trained + self._averaged
        dtypes = {parameters[name].dtype for name in self._trained}
        self._dtype = torch.float64 if dtypes & {torch.float64, torch.complex128} else torch.float32
        self.with_frozen = self.names
        if dtypes == {self._dtype} and not any(each.is_floating_point() for each in model.buffers()):
            self.with_frozen = [name for name, each in parameters.items() if each.dtype == self._dtype]
        self._sizes = {name: real(each).numel() for name, each in self.tensors(self.with_frozen).items()}
        self.count = self._length(self.names)
        self.lengths = {self.count, sum(self._sizes.values())}  # without and with frozen weights
        self.learning = set(self.names)  # The server accepts updates of these tensors.
        self.frozen = [name for name in self.with_frozen if name not in self.learning]
        self.learns_all = False
        self._written = self.names
        self._masters: dict[str, torch.Tensor] = {}  # unrounded values of tensors narrower than the array
        self._digests: dict[str, str] = {}

    def tensors(self, names: list[str]) -> dict[str, torch.Tensor]:
        """Returns the named tensors. It looks them up each time, because moving a model replaces its buffers."""
        every: dict[str, torch.Tensor] = dict(self.model.named_parameters())
        if self.buffers.roles:
            every.update(self.model.named_buffers())
        return {name: every[name] for name in names}

    def shapes(self) -> list[list[int]]:
        return [list(tensor.shape) for tensor in self.tensors(self.with_frozen).values()]

    def read(self, names: list[str] | None = None) -> np.ndarray:
        """Returns the model's values as a flat array.

        For a 16-bit element that still equals its rounded master copy, the array has the master's unrounded value.
        """
        names = names or self.names
        pieces = {name: real(tensor) for name, tensor in self.tensors(names).items()}
        for name in self._masters.keys() & pieces.keys():
            exact, piece = self._masters[name].to(pieces[name].device), pieces[name]
            pieces[name] = torch.where(exact.to(piece.dtype) == piece, exact, piece)
        return self.flat(pieces, names)

    def flat(self, pieces: dict[str, torch.Tensor], names: list[str]) -> np.ndarray:
        """Returns a flat array of the named tensors, with the values in `pieces`, and zeros for the others."""
        array = torch.zeros(self._length(names), dtype=self._dtype, device="cpu")
        for name, span in self.spans(names).items():
            if name in pieces:
                array[span].view(pieces[name].shape).copy_(pieces[name])
        return array.numpy()

    def write(self, array: Any) -> None:
        """Copies a flat array into the model in place, so tensors keep their type, memory format, storage and ties."""
        values = array.detach() if torch.is_tensor(array) else torch.from_numpy(np.require(array, None, ["C", "W"]))
        for names in (self.names, self.with_frozen, self._trained):
            if values.shape == (self._length(names),):
                break
        else:
            raise InvalidArgument(
                f"TorchClients: got parameters {list(values.shape)}, wanted [{self.count}] for what the model trains"
            )
        spans, self._masters, self._written = self.spans(names), {}, names
        for name, tensor in self.tensors(names).items():
            target = real(tensor)
            target.copy_(piece := values[spans[name]].view(target.shape))
            if target.element_size() < self._dtype.itemsize:
                self._masters[name] = piece.to(target.device, self._dtype, copy=True)

    def trainable(self) -> dict[str, tuple[torch.Tensor, torch.Tensor | None]]:
        """Returns each parameter that requires a gradient now, with its master copy if it has one."""
        if unfrozen := sorted(self.unfrozen().difference(self._written)):
            raise InvalidArgument(
                f"TorchClients: parameter '{unfrozen[0]}' is not exchanged, because it was frozen at the start; to "
                "train it in some rounds only, freeze it after constructing the Federation"
            )
        parameters = self.model.named_parameters()
        return {name: (each, self._masters.get(name)) for name, each in parameters if each.requires_grad}

    def unfrozen(self) -> set[str]:
        """Returns the parameters that require a gradient now, but did not at the start."""
        return {name for name, each in self.model.named_parameters() if each.requires_grad}.difference(self._trained)

    def freeze_again(self) -> None:
        """Sets requires_grad=False again on the frozen parameters for which the server accepts no updates."""
        for tensor in self.tensors([name for name in self.frozen if name not in self.learning]).values():
            tensor.requires_grad_(False)

    @property
    def statistics(self) -> int:
        """The number of elements of the averaged buffers, with which the array ends."""
        return self._length(self._averaged)

    def sample(self, array: np.ndarray | None = None) -> dict[str, bytes]:
        """Returns the first few elements of each trained parameter, to detect changes cheaply.

        With `array`, it returns the values that those elements would have after write(array).
        """
        spans, found = self.spans(self.names), {}
        for name, tensor in self.tensors(self._trained).items():
            first = real(tensor)
            first = first[(0,) * (first.dim() - 1)].reshape(-1)[:8] if first.numel() else first.reshape(-1)
            if array is not None:
                first = torch.tensor(array[spans[name]][: len(first)], device="cpu").to(first.dtype)
            found[name] = first.cpu().double().numpy().tobytes()
        return found

    def buffer_updates(self, update: np.ndarray) -> dict[str, np.ndarray]:
        """Copies the averaged buffers' parts of an update, which the server's step may overwrite."""
        spans = self.spans(self.names)
        return {name: update[spans[name]].copy() for name in self._averaged}

    def correct(self, stepped: np.ndarray, before: np.ndarray, buffer_updates: dict[str, np.ndarray]) -> None:
        """Corrects `stepped`, the server optimizer's result, in place.

        Averaged buffers become `before` plus their update, bypassing the optimizer. Frozen weights are reset to
        `before`.
        """
        spans = self.spans(self.names)
        for name in self._averaged:
            span = spans[name]
            stepped[span] = before[span] + buffer_updates[name]
            if name.endswith("running_var"):  # Noise or a codec can make a variance negative.
                is_positive = stepped[span] > 0
                variance = np.where(is_positive, stepped[span], before[span])
                stepped[span] = variance
        for name in spans.keys() - self.learning:
            stepped[spans[name]] = before[spans[name]]

    def can_hold(self, array: np.ndarray) -> bool:
        """Returns whether the array's values would stay finite in model tensors of narrower dtypes, such as float16."""
        spans = self.spans(self.names)
        return all(
            np.abs(array[spans[name]]).max(initial=0) <= torch.finfo(tensor.dtype).max
            for name, tensor in self.tensors(self.names).items()
            if tensor.dtype != self._dtype
        )

    def spans(self, names: list[str]) -> dict[str, slice]:
        spans, end = {}, 0
        for name in names:
            spans[name] = slice(end, end := end + self._sizes[name])
        return spans

    def _length(self, names: list[str]) -> int:
        return sum(map(self._sizes.__getitem__, names))

    def include_frozen(self) -> None:
        self.names, self.count, self.has_frozen = self.with_frozen, max(self.lengths), True

    def learn(self, unfrozen: set[str]) -> None:
        """Makes the server accept updates of the parameters `unfrozen`, besides the initially trainable ones."""
        self.learning = {*self.at_start, *(self.frozen if self.learns_all else unfrozen)}

    def learn_all(self) -> None:
        self.learns_all = bool(self.frozen)
        self.learn(set())

    def changes(self, array: np.ndarray, before: np.ndarray) -> list[str]:
        """Returns the names of the frozen tensors that differ between two arrays by more than rounding.

        Both arrays include the frozen weights. Tensors for which the server accepts updates are skipped.
        """
        spans, rounding, names = self.spans(self.with_frozen), 4 * torch.finfo(self._dtype).eps, []
        for name in self.frozen:
            new, old = array[spans[name]], before[spans[name]]
            if name in self.learning or np.array_equal(new, old):
                continue
            with np.errstate(over="ignore", invalid="ignore"):
                if (np.abs(new - old) > rounding * np.abs(old)).any():
                    names.append(name)
        return names

    def checksums(self, omitted: list[str]) -> dict[str, int]:
        """Returns a checksum of each parameter not in `omitted`, to detect changes on the device without a copy."""
        names = set(omitted)
        return {name: _checksum(each) for name, each in self.model.named_parameters() if name not in names}

    def exchanged(self, array: np.ndarray) -> np.ndarray:
        """Removes from a flat array the frozen weights that rounds do not exchange. Returns other values unchanged."""
        if self.has_frozen or not self.frozen or not _is_flat(array, max(self.lengths)):
            return array
        return self.converted(array, self.sizes(self.with_frozen))

    def widened(self, array: np.ndarray) -> np.ndarray:
        """Puts zeros for the frozen weights into an array that lacks them, and leaves anything else as it is."""
        if not self.frozen or not _is_flat(array, min(self.lengths)):
            return array
        return self.converted(array, self.sizes(self.at_start), None, self.with_frozen)

    # ---- Stored arrays

    def sizes(self, names: list[str]) -> dict[str, int]:
        return {_unwrapped(name): self._sizes[name] for name in names}

    def fits(self, sizes: dict[str, int]) -> bool:
        """Returns whether each tensor in `sizes` is a buffer of the model, or is in its flat array with that size."""
        own, buffers = self.sizes(self.with_frozen), set(map(_unwrapped, self.buffers.roles))
        return all(own[name] == size if name in own else name in buffers for name, size in sizes.items())

    def converted(
        self, array: np.ndarray, sizes: dict[str, int], fill: np.ndarray | None = None, names: list[str] | None = None
    ) -> np.ndarray:
        """Rearranges a flat array of the tensors in `sizes` into a flat array of the tensors in `names`.

        sizes: the number of elements of each tensor in `array`, by name and in order.
        fill: supplies the result's dtype, and the values of tensors that `array` lacks; by default they are zero.
        names: by default the tensors that rounds exchange.
        """
        pieces = dict(zip(sizes, np.split(array, np.cumsum(list(sizes.values()))[:-1]), strict=True))
        result = np.zeros(self._length(names or self.names), array.dtype) if fill is None else fill.copy()
        for name, span in self.spans(names or self.names).items():
            if _unwrapped(name) in pieces:
                result[span] = pieces[_unwrapped(name)]
        return result

    def digest_without(self, sizes: dict[str, int]) -> str:
        """Returns a digest of the model's parameters that are not named in `sizes`."""
        others = [name for name, _ in self.model.named_parameters() if _unwrapped(name) not in sizes]
        return _digest(repr(self._contents(others)).encode())

    # ---- Comparing models

    def facts(self) -> dict[str, str]:
        """Returns what all processes must agree on: the array's names and shapes, and digests of frozen tensors."""
        return self._facts_of(self.names)

    def outline(self) -> str:
        """Returns a digest of the model that ignores which weights in its flat array are frozen, and their values.

        It hashes what facts() would return if those weights were exchanged.
        """
        return _digest(repr(self._facts_of(self.with_frozen)).encode())

    def forget_digests(self) -> None:
        self._digests = {name: text for name, text in self._digests.items() if name not in self.frozen}

    def _facts_of(self, names: list[str]) -> dict[str, str]:
        frozen = [*dict(self.model.named_parameters()).keys() - names, *self.buffers.named("constant")]
        shapes = [_name_and_shape(name, tensor) for name, tensor in self.tensors(names).items()]
        return _as_facts("exchanged tensor", shapes) | _as_facts("frozen tensor", self._contents(frozen))

    def _contents(self, names: list[str]) -> list[str]:
        """Returns a sorted description of each tensor, with its shape, dtype and digest. Digests are cached."""
        for name, tensor in self.tensors([name for name in names if name not in self._digests]).items():
            digest = _digest(bytes_of(tensor).cpu().numpy().data)
            self._digests[name] = f"{_name_and_shape(name, tensor)} of {tensor.dtype} with digest {digest}"
        return sorted(self._digests[name] for name in names)


def real(tensor: torch.Tensor) -> torch.Tensor:
    """Returns a detached view of a tensor, in which a complex number is two real ones."""
    return torch.view_as_real(tensor.detach().resolve_conj()) if tensor.is_complex() else tensor.detach()


def _checksum(tensor: torch.Tensor) -> int:
    flat = bytes_of(tensor)
    has_words = flat.numel() and not (flat.numel() % 4 or flat.storage_offset() % 4)
    return int((flat.view(torch.int32) if has_words else flat).sum(dtype=torch.int32))


def _is_flat(array: object, count: int) -> bool:
    """Returns whether a value is a flat array of `count` elements. A custom optimizer's state may hold anything."""
    return isinstance(array, np.ndarray) and array.shape == (count,)


def _check_parameters(parameters: dict[str, torch.nn.Parameter], trained: list[str]) -> None:
    if not parameters:
        raise InvalidArgument("TorchClients: the model has no parameters, wanted some to train")
    for name, parameter in parameters.items():
        why = ""
        if torch.nn.parameter.is_lazy(parameter):
            why = "uninitialized, wanted a lazy module that has seen a batch"
        elif parameter.is_meta or hasattr(parameter, "device_mesh"):
            got = "on the meta device" if parameter.is_meta else "a DTensor (fully_shard?)"
            why = f"{got}, wanted a plain tensor with values"
        elif name in trained and parameter.dtype not in _TRAINABLE_DTYPES:
            why = f"of {parameter.dtype}, wanted it frozen or of a floating-point type with at least 16 bits"
        elif name in trained or (type(parameter) is torch.nn.Parameter and parameter.layout is torch.strided):
            why = lacks_storage(parameter)
        if why:
            raise InvalidArgument(f"TorchClients: parameter '{name}' is {why}")


def _unwrapped(name: str) -> str:
    """Strips the prefixes of wrappers from a name, since only some parties may compile or wrap their model."""
    return name.replace("_orig_mod.", "").replace("_checkpoint_wrapped_module.", "").removeprefix("module.")


def _name_and_shape(name: str, tensor: torch.Tensor) -> str:
    return f"{_unwrapped(name)!r} {list(tensor.shape)}"


def _digest(data: bytes | memoryview) -> str:
    return hashlib.sha256(data).hexdigest()[:32]


def _as_facts(kind: str, texts: list[str]) -> dict[str, str]:
    """Turns descriptions of tensors into labelled strings that processes compare, so that a mismatch can be located.

    There is one string for the count, and one for each tensor, or for each group of tensors in a long list.
    """
    facts, step = {f"{kind} count": str(len(texts))}, len(texts) // _MAX_FACTS + 1
    for begin in range(0, len(texts), step):
        first, *rest = texts[begin : begin + step]
        more = f" and {len(rest)} more with digest {_digest(repr(rest).encode())}" if rest else ""
        facts[f"{kind} {begin}"] = first + more
    return facts
