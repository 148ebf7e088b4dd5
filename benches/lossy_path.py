#!/usr/bin/env python3
"""Runs `cargo bench --bench traffic` with real sockets over a slow, long and lossy path.

    benches/lossy_path.py [MBIT RTT_MS LOSS_PERCENT [PROGRAM]]     the default is 100 40 1

Two network namespaces each have a TUN device. This script carries the packets between them, so the kernel needs no
netem. The bottleneck queues one round trip. tarpc runs with the congestion control that the system gives TCP, and
then with Reno, which each namespace may select. PROGRAM is the benchmark, if it is already built.
"""

import collections, fcntl, json, os, random, select, struct, subprocess, sys, time

TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x400454CA, 0x0001, 0x1000


def shell(command):
    subprocess.run(command, shell=True, check=True)


def build():
    command = "cargo bench --bench traffic --no-run --message-format json".split()
    messages = map(json.loads, subprocess.run(command, check=True, stdout=subprocess.PIPE).stdout.splitlines())
    return [message["executable"] for message in messages if message.get("executable")][-1]


def open_device(name):
    device = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH", name.encode(), IFF_TUN | IFF_NO_PI))
    return device


class Direction:
    def __init__(self, source, target, rate, rtt, loss):
        self.source, self.target, self.rate, self.rtt, self.loss = source, target, rate, rtt, loss
        self.flights = collections.deque()
        self.busy_until = 0

    def carry(self):
        try:
            while True:
                packet, now = os.read(self.source, 2048), time.monotonic()
                if random.random() >= self.loss and self.busy_until - now <= self.rtt:
                    self.busy_until = max(self.busy_until, now) + len(packet) / self.rate
                    self.flights.append((self.busy_until + self.rtt / 2, packet))
        except BlockingIOError:
            pass
        while self.flights and self.flights[0][0] <= time.monotonic():
            os.write(self.target, self.flights.popleft()[1])


def run(mbit, rtt_ms, loss_percent, program):
    near, far = open_device("near"), open_device("far")
    shell("mount -t tmpfs none /run && ip netns add far && ip link set far netns far")
    shell("ip address add 192.0.2.1/24 dev near && ip link set near txqueuelen 5000 up")
    shell("ip -n far address add 192.0.2.2/24 dev far && ip -n far link set far txqueuelen 5000 up")
    path = float(mbit) * 125_000, float(rtt_ms) / 1000, float(loss_percent) / 100
    directions = [Direction(near, far, *path), Direction(far, near, *path)]
    environment = dict(os.environ, TRAFFIC_ADDRESS="192.0.2.1", TRAFFIC_FAR="nsenter --net=/run/netns/far")
    setting = "/proc/sys/net/ipv4/tcp_congestion_control"
    for control in dict.fromkeys([open(setting).read().strip(), "reno"]):
        shell(f"echo {control} >{setting}")
        print(f"{mbit} Mbit/s, {rtt_ms} ms, {loss_percent} % loss; TCP uses {control}", flush=True)
        bench = subprocess.Popen([program, "--only", "long-path", "--rounds", "1", "--seconds", "15"], env=environment)
        while bench.poll() is None:
            due = min((way.flights[0][0] - time.monotonic() for way in directions if way.flights), default=0.1)
            select.select([near, far], [], [], max(due, 0))
            for direction in directions:
                direction.carry()
        if bench.returncode:
            sys.exit(bench.returncode)


if sys.argv[1:2] == ["--inside"]:
    run(*sys.argv[2:])
else:
    arguments = (sys.argv[1:4] or ["100", "40", "1"]) + (sys.argv[4:] or [build()])
    unshare = "unshare --user --map-root-user --net --mount".split()
    os.execvp("unshare", unshare + [sys.executable, __file__, "--inside"] + arguments)
