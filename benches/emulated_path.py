#!/usr/bin/env python3
"""A slow, long and lossy path between the new TUN devices `near` and `far`.

    benches/emulated_path.py MBIT RTT_MS LOSS_PERCENT

This script carries the packets, so the kernel needs no netem. The bottleneck queues one round trip.
`measure/emulator.rs` starts it with `--child`, and can also choose another queue or a policer.
"""

import collections, errno, fcntl, json, os, random, select, struct, sys, time

TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x400454CA, 0x0001, 0x1000
LATE_SECONDS = 0.005


def open_device(name):
    device = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH", name.encode(), IFF_TUN | IFF_NO_PI))
    return device


class Direction:
    def __init__(self, source, target, mbit, rtt_ms, loss_percent, queue_ms, is_policed):
        self.source = source
        self.target = target
        self.rate = mbit * 125_000
        self.delay = rtt_ms / 2000
        self.loss = loss_percent / 100
        self.queue = queue_ms / 1000
        self.is_policed = is_policed
        self.flights = collections.deque()
        self.packets = collections.Counter()
        self.busy_until = 0

    def accept(self, packet, now):
        self.packets["sent"] += 1
        if random.random() < self.loss:
            return
        if self.busy_until - now > self.queue:
            self.packets["dropped"] += 1
            return
        self.busy_until = max(self.busy_until, now) + len(packet) / self.rate
        # A token bucket admits the same packets as a queue of its size, but does not delay them.
        departure = now if self.is_policed else self.busy_until
        self.flights.append((departure + self.delay, packet))

    def receive(self):
        try:
            while True:
                self.accept(os.read(self.source, 2048), time.monotonic())
        except BlockingIOError:
            pass

    def deliver(self):
        now = time.monotonic()
        while self.flights and self.flights[0][0] <= now:
            due, packet = self.flights.popleft()
            if now - due > LATE_SECONDS:
                self.packets["late"] += 1
            try:
                os.write(self.target, packet)
            except OSError as error:
                if error.errno != errno.EIO:  # the device is not up yet
                    raise


class Path:
    def __init__(self, **conditions):
        near, far = open_device("near"), open_device("far")
        self.directions = [Direction(near, far, **conditions), Direction(far, near, **conditions)]

    def carry(self, until=None):
        """Moves packets until this file is readable."""
        files = [way.source for way in self.directions] + ([until] if until else [])
        readable = []
        while until not in readable:
            waits = [max(way.flights[0][0] - time.monotonic(), 0) for way in self.directions if way.flights]
            readable = select.select(files, [], [], min(waits, default=None))[0]
            for way in self.directions:
                if way.source in readable:
                    way.receive()
                way.deliver()


def run_child():
    """Reads the conditions, and responds to each further line with the packets since the previous one."""
    path = Path(**json.loads(input()))
    packets = path.directions[0].packets
    print("null", flush=True)
    while True:
        path.carry(until=sys.stdin)
        if not sys.stdin.readline():
            return
        print(json.dumps(packets), flush=True)
        packets.clear()


if sys.argv[1:] == ["--child"]:
    run_child()
else:
    mbit, rtt_ms, loss_percent = map(float, sys.argv[1:])
    Path(mbit=mbit, rtt_ms=rtt_ms, loss_percent=loss_percent, queue_ms=rtt_ms, is_policed=False).carry()
