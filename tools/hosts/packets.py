"""Which packets a host drops, as classic BPF for tc: few kernels have netem, and not every machine has nft.

A test is a list of steps that must all hold, so `+` joins two. Packets are Ethernet frames of IPv4 without options.
"""

import ipaddress
from typing import NamedTuple

_WORD, _HALF, _BYTE, _LENGTH = 0x20, 0x28, 0x30, 0x80  # what is loaded; see linux/bpf_common.h
_EQUAL, _GREATER, _ANY_BIT = 0x15, 0x25, 0x45  # how it is compared
_RETURN, _DROP, _NEXT_FILTER = 0x06, 2, 0xFFFFFFFF
_PROTOCOL, _SOURCE, _PORT, _FLAGS, _RANDOM = 23, 26, 36, 47, 0xFFFFF038  # offsets; the last is the kernel's dice
_ETHERNET = 14  # bytes of its head


class Step(NamedTuple):
    load: int
    offset: int
    comparison: int
    value: int
    outcome: bool = True  # that the comparison must have


Test = list[Step]

UDP = [Step(_BYTE, _PROTOCOL, _EQUAL, 17)]
# The first packet of a TCP connection has SYN, and not ACK.
SYN = [Step(_BYTE, _PROTOCOL, _EQUAL, 6), Step(_BYTE, _FLAGS, _ANY_BIT, 2), Step(_BYTE, _FLAGS, _ANY_BIT, 16, False)]


def sent_by(address: str) -> Test:
    return [Step(_WORD, _SOURCE, _EQUAL, int(ipaddress.IPv4Address(address)))]


def not_to_port(port: int) -> Test:
    return [Step(_HALF, _PORT, _EQUAL, port, False)]


def tcp_ports(source: int, target: int) -> Test:
    return [Step(_WORD, _PORT - 2, _EQUAL, source << 16 | target), Step(_BYTE, _PROTOCOL, _EQUAL, 6)]


def longer_than(mtu: int) -> Test:
    return [Step(_LENGTH, 0, _GREATER, mtu + _ETHERNET)]


def drawn(share: float) -> Test:
    return [Step(_WORD, _RANDOM, _GREATER, int(share * 0xFFFFFFFF), False)]


def dropping(test: Test) -> str:
    """The bytecode of a filter that drops the packets of which the test holds."""
    code = []
    for i, step in enumerate(test):
        to_the_end = 2 * (len(test) - i) - 1
        jumps = f"0 {to_the_end}" if step.outcome else f"{to_the_end} 0"
        code += [f"{step.load} 0 0 {step.offset}", f"{step.comparison} {jumps} {step.value}"]
    code += [f"{_RETURN} 0 0 {_DROP}", f"{_RETURN} 0 0 {_NEXT_FILTER}"]
    return ",".join([str(len(code)), *code])
