"""Joins two new TUN devices with a fixed delay, because kernels often lack netem.

Usage: delay.py DEVICE DEVICE MILLISECONDS. It prints a line once the devices exist, and ends with its standard input.
"""

import collections
import fcntl
import os
import select
import struct
import sys
import time

TUNSETIFF = 0x400454CA
IFF_TUN, IFF_NO_PI = 0x0001, 0x1000


def make_device(name):
    device = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TUN | IFF_NO_PI))
    return device


def main():
    one, other = make_device(sys.argv[1]), make_device(sys.argv[2])
    delay = float(sys.argv[3]) / 1000
    print("ready", flush=True)
    waiting = collections.deque()
    while True:
        timeout = max(0, waiting[0][0] - time.monotonic()) if waiting else None
        for source in select.select([one, other, 0], [], [], timeout)[0]:
            if source == 0:
                return
            try:
                while True:
                    packet = os.read(source, 65536)
                    waiting.append((time.monotonic() + delay, other if source == one else one, packet))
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
