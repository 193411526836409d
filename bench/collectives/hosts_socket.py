"""What plain TCP does on the hosts of hosts.py: each sends to the next and receives from the one before, at once.

hosts_socket.py INDEX BYTES NAME0 NAME1 ...      on every host; index 0 prints JSON: {"us": of each turn,
"round_us": that 8 bytes take from host to host and back to the first, median}
"""

import json
import socket
import statistics
import sys
import threading
import time
from collections.abc import Iterator

PORT = 7919
PATIENCE = 30.0  # seconds for anything to happen
TURNS, ROUNDS = 5, 2000  # at most
TURNS_SECONDS, ROUNDS_SECONDS = 10.0, 1.0  # after which no other is begun


def main(index: int, nbytes: int, names: list[str]) -> None:
    with socket.create_server(("", PORT)) as server:
        server.settimeout(PATIENCE)
        following = connect(names[(index + 1) % len(names)])
        preceding = server.accept()[0]
    data, landing = memoryview(bytes(1 << 20)), memoryview(bytearray(1 << 20))
    for connection in (following, preceding):
        connection.settimeout(PATIENCE)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def send(left: int) -> None:
        while left:
            left -= following.send(data[:left])

    def receive(left: int) -> None:
        while left:
            taken = preceding.recv_into(landing[: min(left, len(landing))])
            if taken == 0:
                raise ConnectionError(f"{names[index - 1]} has gone")
            left -= taken

    def repeated(most: int, seconds: float) -> Iterator[float]:
        """Host 0 sends 8 bytes round that say whether to go on. Yields the microseconds that they took."""
        end = time.monotonic() + seconds
        for done in range(most + 1):
            begin = time.perf_counter()
            if index == 0:
                following.sendall(bytes([done < most and time.monotonic() < end]) * 8)
            word = b""
            while len(word) < 8:
                if not (part := preceding.recv(8 - len(word))):
                    raise ConnectionError(f"{names[index - 1]} has gone")
                word += part
            taken = time.perf_counter() - begin
            if index:
                following.sendall(word)
            if not word[0]:
                return
            yield round(taken * 1e6, 2)

    times = []
    for _ in repeated(TURNS, TURNS_SECONDS):
        for _ in names:  # a byte that goes round: all have begun
            send(1)
            receive(1)
        begin = time.perf_counter()
        sender = threading.Thread(target=send, args=(nbytes,))
        sender.start()
        receive(nbytes)
        sender.join()
        times.append(round((time.perf_counter() - begin) * 1e6, 2))
    rounds = list(repeated(ROUNDS, ROUNDS_SECONDS))
    if index == 0:
        print(json.dumps({"us": times, "round_us": statistics.median(rounds)}))


def connect(name: str) -> socket.socket:
    deadline = time.monotonic() + PATIENCE
    while True:
        try:
            return socket.create_connection((name, PORT), PATIENCE)
        except ConnectionRefusedError:  # it is still starting
            if time.monotonic() > deadline:
                raise
            time.sleep(0.01)


if __name__ == "__main__":
    main(int(sys.argv[1]), int(sys.argv[2]), sys.argv[3:])
