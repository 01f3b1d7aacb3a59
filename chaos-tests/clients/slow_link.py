"""Delays and drops the packets of a TUN device: slow_link.py DEVICE DELAY_MS LOSS_PERCENT.

It does the job of netem, which some kernels lack.
"""

import collections
import fcntl
import os
import random
import select
import struct
import sys
import time

TUNSETIFF = 0x400454CA
IFF_TUN_NO_PI = 0x1001


def main():
    device, delay, loss = sys.argv[1], float(sys.argv[2]) / 1000, float(sys.argv[3]) / 100
    tun = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(tun, TUNSETIFF, struct.pack("16sH22x", device.encode(), IFF_TUN_NO_PI))
    print("ready", flush=True)
    queue, chance = collections.deque(), random.Random(1)
    while True:
        timeout = max(0, queue[0][0] - time.monotonic()) if queue else None
        if select.select([tun], [], [], timeout)[0]:
            packet = os.read(tun, 65536)
            if chance.random() >= loss:
                queue.append((time.monotonic() + delay, packet))
        while queue and queue[0][0] <= time.monotonic():
            os.write(tun, queue.popleft()[1])


main()
