"""A long round trip without loss, in the caller's own network namespace. It needs no netem."""

import fcntl
import multiprocessing
import os
import select
import socket
import struct
import subprocess
import time
from collections import deque
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

# What listens on NEAR is reached the long way at FAR.
NEAR, FAR = "10.79.0.1", "10.79.0.2"
DEVICE = "long"
TUNSETIFF, IFF_TUN_WITHOUT_HEADER = 0x400454CA, 0x1001


def reflect(device: int, delay: float) -> None:
    """Returns each packet late, with its addresses swapped. That leaves its checksums right."""
    under_way: deque[tuple[float, bytes]] = deque()
    while True:
        wait = under_way[0][0] - time.monotonic() if under_way else None
        if wait is not None and wait <= 0:
            os.write(device, under_way.popleft()[1])
        elif select.select([device], [], [], wait)[0] and (packet := os.read(device, 65_536))[0] >> 4 == 4:
            swapped = b"".join([packet[:12], packet[16:20], packet[12:16], memoryview(packet)[20:]])
            under_way.append((time.monotonic() + delay, swapped))


def create(stack: ExitStack, round_trip_ms: int) -> None:
    device = os.open("/dev/net/tun", os.O_RDWR)
    stack.callback(os.close, device)
    fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH", DEVICE.encode(), IFF_TUN_WITHOUT_HEADER))
    for line in [f"address add {NEAR} peer {FAR} dev {DEVICE}", f"link set {DEVICE} up mtu 60000 txqueuelen 20000"]:
        subprocess.run(["ip", *line.split()], check=True)
    process = multiprocessing.get_context("fork").Process(target=reflect, args=(device, round_trip_ms / 2000))
    process.start()
    stack.callback(process.kill)


def rate_of_next(megabytes: int) -> float:
    """Waits until so much has crossed the link, and returns the Mbit/s since its first hundredth."""

    def carried() -> int:
        return int(Path("/proc/thread-self/net/dev").read_text().split(f"{DEVICE}:")[1].split()[0])

    before, times, deadline = carried(), [], time.monotonic() + 600
    for share in [0.01, 1]:
        while carried() - before < share * megabytes * 1e6:
            if time.monotonic() > deadline:
                raise TimeoutError("the bytes did not cross the link")
            time.sleep(0.02)
        times.append(time.monotonic())
    return 0.99 * 8 * megabytes / (times[1] - times[0])


def plain_rate(megabytes: int, connections: int) -> float:
    def send(port: int) -> None:
        with socket.create_connection((FAR, port), timeout=600) as stream:
            block = bytes(1_000_000 // connections + 1)
            for _ in range(megabytes):
                stream.sendall(block)

    def receive(listener: socket.socket) -> None:
        with listener.accept()[0] as stream:
            buffer = bytearray(1 << 20)
            while stream.recv_into(buffer):
                pass

    with socket.create_server((NEAR, 0)) as listener, ThreadPoolExecutor(2 * connections) as threads:
        listener.settimeout(600)
        for _ in range(connections):
            threads.submit(send, listener.getsockname()[1])
            threads.submit(receive, listener)
        return rate_of_next(megabytes)
