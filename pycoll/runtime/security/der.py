"""The few parts of ASN.1's DER that `cryptography` does not expose."""

SEQUENCE = 0x30
_LONG_FORM_BIT = 0x80  # In the first byte of a length, this bit says that the others count the length's bytes.


def split(data: bytes) -> list[bytes]:
    """Splits DER into its consecutive elements, each with its tag and length. Raises ValueError."""
    found, offset = [], 0
    while offset < len(data):
        _, end = _bounds(data, offset)
        found.append(data[offset:end])
        offset = end
    return found


def children(parent: bytes) -> list[bytes]:
    return split(parent[slice(*_bounds(parent, 0))])


def sequence(*elements: bytes) -> bytes:
    content = b"".join(elements)
    if len(content) < _LONG_FORM_BIT:
        return bytes([SEQUENCE, len(content)]) + content
    count = (len(content).bit_length() + 7) // 8
    return bytes([SEQUENCE, _LONG_FORM_BIT + count]) + len(content).to_bytes(count, "big") + content


def _bounds(data: bytes, offset: int) -> tuple[int, int]:
    """Returns the start and end of the content of the element at `offset`."""
    begin, length = offset + 2, int.from_bytes(data[offset + 1 : offset + 2], "big")
    if length >= _LONG_FORM_BIT:
        begin += length - _LONG_FORM_BIT
        length = int.from_bytes(data[offset + 2 : begin], "big")
    if begin + length > len(data):
        raise ValueError("its DER is truncated")
    return begin, begin + length
