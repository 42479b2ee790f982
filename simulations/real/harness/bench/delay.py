"""Delays IPv4 packets through new TUN devices, because kernels often lack netem.

Usage: delay.py MILLISECONDS DEVICE [DEVICE]. Two devices are joined to each other. A single device is a mirror: it
returns each packet with its source and destination addresses swapped.
The variable LOSS_PERCENT makes it drop packets too.
It prints a line once the devices exist, and ends with its standard input.
"""

import collections
import fcntl
import os
import random
import select
import socket
import struct
import sys
import time

TUNSETIFF = 0x400454CA
IFF_TUN, IFF_NO_PI = 0x0001, 0x1000
ICMP_UNREACHABLE = 3
ICMP_HEADER_BYTES = 8


def make_device(name: str) -> int:
    device = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TUN | IFF_NO_PI))
    return device


def mirrored(packet: bytes) -> bytes:
    """Swaps the addresses. Checksums stay valid, because they are sums."""
    if len(packet) < 20 or packet[0] >> 4 != 4:
        return packet
    packet = packet[:12] + packet[16:20] + packet[12:16] + packet[20:]
    payload = (packet[0] & 0xF) * 4
    # "Port unreachable" quotes the packet that caused it, by which the sender finds its socket.
    if packet[9] == socket.IPPROTO_ICMP and packet[payload : payload + 1] == bytes([ICMP_UNREACHABLE]):
        quote = payload + ICMP_HEADER_BYTES
        return packet[:quote] + mirrored(packet[quote:])
    return packet


def main() -> None:
    delay = float(sys.argv[1]) / 1000
    loss = float(os.environ.get("LOSS_PERCENT", "0")) / 100
    devices = [make_device(name) for name in sys.argv[2:]]
    exits = dict(zip(devices, reversed(devices)))
    print("ready", flush=True)
    waiting: collections.deque[tuple[float, int, bytes]] = collections.deque()
    while True:
        timeout = max(0, waiting[0][0] - time.monotonic()) if waiting else None
        for source in select.select([*devices, 0], [], [], timeout)[0]:
            if source == 0:
                return
            target = exits[source]
            try:
                while True:
                    packet = os.read(source, 65536)
                    if loss and random.random() < loss:
                        continue
                    packet = mirrored(packet) if target == source else packet
                    waiting.append((time.monotonic() + delay, target, packet))
            except BlockingIOError:
                pass
        while waiting and waiting[0][0] <= time.monotonic():
            _, target, packet = waiting.popleft()
            try:
                os.write(target, packet)
            except OSError:
                pass  # The device is not up yet, so the packet is lost.


if __name__ == "__main__":
    main()
