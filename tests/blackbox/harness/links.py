"""Delays IP packets with a relay between TUN devices, because many kernels are built without netem."""

import collections
import contextlib
import fcntl
import os
import select
import socket
import struct
import threading
import time

TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x400454CA, 0x0001, 0x1000
IDLE_WAIT = 0.05  # Seconds, after which the relay notices a new device or its end.


class DelayedLinks:
    """For the duration of a `with` block, passes each packet to the device of its destination after `delay` seconds."""

    def __init__(self, delay):
        self.delay, self.devices, self.is_stopping = delay, {}, False
        self.thread = threading.Thread(target=self.relay)

    def add_device(self, host):
        """Creates the device for an IPv4 address, and returns its name."""
        name, device = f"tun{len(self.devices)}", os.open("/dev/net/tun", os.O_RDWR)
        fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TUN | IFF_NO_PI))
        self.devices[socket.inet_aton(host)] = device
        return name

    def relay(self):
        packets = collections.deque()
        while not self.is_stopping:
            wait = max(0, packets[0][0] - time.monotonic()) if packets else IDLE_WAIT
            for device in select.select(list(self.devices.values()), [], [], wait)[0]:
                packets.append((time.monotonic() + self.delay, os.read(device, 1 << 16)))
            while packets and packets[0][0] <= time.monotonic():
                packet = packets.popleft()[1]
                with contextlib.suppress(KeyError):  # The kernel also sends IPv6 router solicitations.
                    os.write(self.devices[packet[16:20]], packet)

    def __enter__(self):
        self.thread.start()
        return self

    def __exit__(self, *_):
        self.is_stopping = True
        self.thread.join()
        for device in self.devices.values():
            os.close(device)
