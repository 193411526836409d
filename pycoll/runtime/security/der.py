"""The little of ASN.1's DER that `cryptography` does not expose."""

SEQUENCE = 0x30
_LONG = 0x80  # In the first byte of a length, this bit says that the others count the length's bytes.


def split(data: bytes) -> list[bytes]:
    """The elements that follow each other, each with its tag and length. Raises ValueError."""
    found, at = [], 0
    while at < len(data):
        _, end = _bounds(data, at)
        found.append(data[at:end])
        at = end
    return found


def children(parent: bytes) -> list[bytes]:
    return split(parent[slice(*_bounds(parent, 0))])


def sequence(*elements: bytes) -> bytes:
    content = b"".join(elements)
    if len(content) < _LONG:
        return bytes([SEQUENCE, len(content)]) + content
    count = (len(content).bit_length() + 7) // 8
    return bytes([SEQUENCE, _LONG + count]) + len(content).to_bytes(count, "big") + content


def _bounds(data: bytes, at: int) -> tuple[int, int]:
    """Of the content of the element that begins there."""
    begin, length = at + 2, int.from_bytes(data[at + 1 : at + 2], "big")
    if length >= _LONG:
        begin += length - _LONG
        length = int.from_bytes(data[at + 2 : begin], "big")
    if begin + length > len(data):
        raise ValueError("its DER is truncated")
    return begin, begin + length
