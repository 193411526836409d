"""Checksums that detect accidental damage in JSON files and zip archives, but not deliberate tampering."""

import os
import re
import struct
import zlib
from collections.abc import Iterable, Iterator
from typing import IO, Any

_CHECKSUM_KEY = "crc32"
# No JSON library writes a tab there. So the checksum binds pycoll's own text, and a program may still edit the file.
_CHECKSUM_ENTRY = f', "{_CHECKSUM_KEY}":\t"%08x"}}'
_ANY_CHECKSUM_ENTRY = re.compile(r':[\t\r\n]"[^"]{8}"}\Z')  # A damaged key must not turn the check off.
_BLOCK_SIZE = 1 << 20
_DOS_FOLDER_ATTRIBUTE = 0x10  # torch leaves the tensor of a member with this attribute uninitialized


def with_checksum(text: str) -> str:
    """Returns the text of a non-empty JSON object with a checksum added as its last entry, followed by a newline."""
    return "".join(closed_with_checksum([text.removesuffix("}").rstrip()]))


def closed_with_checksum(parts: Iterable[str]) -> Iterator[str]:
    """Yields the text `parts` of an unclosed JSON object, followed by a checksum entry and the closing brace."""
    crc = 0
    for part in parts:
        crc = zlib.crc32(part.encode(), crc)
        yield part
    yield _CHECKSUM_ENTRY % crc + "\n"


def take_checksum(text: str, value: Any) -> bool:
    """Removes the checksum entry from `value`, which was parsed from `text`. Returns whether the checksum is correct.

    Returns True if the text has no checksum, as in files of releases up to 0.2.0.
    """
    if not isinstance(value, dict):
        return True
    value.pop(_CHECKSUM_KEY, None)
    end = text.rfind("}") + 1
    begin, crc = max(end - len(_CHECKSUM_ENTRY % 0), 0), 0
    if not _ANY_CHECKSUM_ENTRY.search(text[begin:end]):
        return True
    for at in range(0, begin, _BLOCK_SIZE):
        crc = zlib.crc32(text[at : min(at + _BLOCK_SIZE, begin)].encode(), crc)
    return text[begin:end] == _CHECKSUM_ENTRY % crc


def check_zip(stream: IO[bytes]) -> None:
    """Verifies a zip archive's directory and CRCs in constant memory, and rewinds the stream.

    Raises OSError, or a ValueError that describes the damage. NumPy checks a member's CRC only if it reads the member
    to its end, which a damaged header can prevent, and torch.load checks none.
    """
    import zipfile  # Importing it takes longer than a rank that reads no archive should wait.

    try:
        with zipfile.ZipFile(stream) as archive:
            members = archive.infolist()
            # A damaged length in the directory hides the members behind it.
            if len(members) != (count := _member_count(stream)):
                raise ValueError(f"its zip directory lists {len(members)} members, wanted {count}")
            has_crcs = any(member.CRC for member in members)  # torch.serialization.set_crc32_options() omits them.
            for member in members:
                is_stored = member.compress_type == zipfile.ZIP_STORED and member.compress_size == member.file_size
                is_hidden = member.external_attr & _DOS_FOLDER_ATTRIBUTE and not member.filename.endswith("/")
                if (
                    is_hidden
                    or member.header_offset < 0
                    or not (is_stored or member.compress_type == zipfile.ZIP_DEFLATED)
                ):
                    raise ValueError(f"its zip directory has an invalid entry for {member.filename!r:.60}")
                with archive.open(member) as content:
                    while has_crcs and content.read(_BLOCK_SIZE):
                        pass
    except (zipfile.BadZipFile, zlib.error, struct.error, EOFError, OverflowError, RuntimeError, UnicodeError) as error:
        raise ValueError(f"its zip archive is truncated or garbled ({error!s:.100})") from None
    stream.seek(0)


def _member_count(stream: IO[bytes]) -> int:
    """Returns the member count that a zip archive's end-of-central-directory record states. zipfile does not check it.

    The records' layouts are in PKWARE's APPNOTE, sections 4.3.14 to 4.3.16.
    """
    stream.seek(max(stream.seek(0, os.SEEK_END) - (1 << 17), 0))
    tail = stream.read(1 << 17)
    end = tail.rfind(b"PK\5\6", 0, -18)
    if tail[end - 20 : end - 16] == b"PK\6\7":  # A Zip64 record of 56 bytes and its locator come first.
        return struct.unpack_from("<Q", tail, end - 20 - 56 + 32)[0]
    return struct.unpack_from("<H", tail, end + 10)[0]
