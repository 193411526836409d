"""Loads and fences in the machine code (SASS) of the built CUDA module, read without a disassembler."""

import re
import struct
from importlib.metadata import distribution
from pathlib import Path

import numpy as np
import pytest

# An instruction has 128 bits, and its opcode in the lowest 12. NVIDIA does not document the encoding, so each test also
# looks at a kernel for which the answer is the opposite.
LDG, WIDTH_BIT, WIDTH_128 = (0x381, 0x981), 73, 6  # Before sm_80, most loads have the first opcode.
MEMBAR, SCOPE_BIT, GPU, SYSTEM = 0x992, 76, 2, 3
CUBIN = re.compile(rb"\x7fELF.{14}\xbe\x00", re.DOTALL)  # The ELF machine is EM_CUDA.


def sections(image, start):
    table, size, count, names = struct.unpack_from("<Q10xHHH", image, start + 40)
    headers = [struct.unpack_from("<I20xQQ", image, start + table + i * size) for i in range(count)]
    for name, offset, length in headers:
        at = start + headers[names][1] + name
        yield image[at : image.index(0, at)].decode(), image[start + offset : start + offset + length]


@pytest.fixture(scope="module")
def kernels():
    """The name and the instructions of each kernel, for each architecture."""
    folder = Path(distribution("pycoll-collectives").locate_file("pycoll"))
    image = b"".join(path.read_bytes() for path in folder.glob("_cuda.*so"))
    # A compressed cubin may contain the same bytes, but behind the compressor's header.
    starts = [cubin.start() for cubin in CUBIN.finditer(image) if cubin.start() % 8 == 0]
    if not starts:
        pytest.skip("this build has no uncompressed machine code for CUDA")
    found = [section for start in starts for section in sections(image, start)]
    return [(name, np.frombuffer(code, "<i8").reshape(-1, 2)) for name, code in found if name.startswith(".text.")]


def modifiers(kernels, body, opcode, bit):
    """The values of a 3-bit field, over all instructions with this opcode in the kernels of a body."""
    code = np.concatenate([code for name, code in kernels if f"{len(body)}{body}" in name])
    return set((code[np.isin(code[:, 0] & 0xFFF, opcode), 1] >> (bit - 64) & 7).tolist())


def test_tile_kernels_load_vectors(kernels):
    for body in ("EncodeTiles", "EncodeInt2", "CheckTiles", "DecodeTiles", "DecodeInt2", "SumTiles"):
        assert WIDTH_128 in modifiers(kernels, body, LDG, WIDTH_BIT), body
    assert WIDTH_128 not in modifiers(kernels, "CheckPlaces", LDG, WIDTH_BIT)


def test_top_k_fences_only_its_own_device(kernels):
    assert modifiers(kernels, "EmitWire", MEMBAR, SCOPE_BIT) == {GPU}
    assert SYSTEM in modifiers(kernels, "Pipeline", MEMBAR, SCOPE_BIT)
