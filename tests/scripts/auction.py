#!/usr/bin/env python3
"""Checks the auction site with real processes on loopback. Needs Unix.

    tests/scripts/auction.py PROGRAM load                restarts and kills hosts while bids arrive
    tests/scripts/auction.py PROGRAM browser [PICTURE]   bids in headless Chromium; exits with 77 without `chromedriver`
    tests/scripts/auction.py PROGRAM voters              freezes, kills and wipes each process of `replicated-auction`
"""

import concurrent.futures, contextlib, http.client, itertools, json, pathlib, random, shutil, signal, socket, sys, tempfile
import threading, time, uuid

sys.dont_write_bytecode = True
sys.path.append(str(pathlib.Path(__file__).resolve().parent / "common"))
from web import GRACE_PERIOD, TIMEOUT, Browser, cleanup, rejects_foreign_host, request, send_half_a_request, start, start_driver, until, without_proxy

DISCONNECTED = (OSError, http.client.HTTPException)


class Host:
    def __init__(self, site, others):
        join = ["--join", others[-1].name] if others else []
        self.process = start(*site, "--name", "host@127.0.0.1:0", *join)
        self.name, _, self.url = self.process.stdout.readline().split()


class Voter:
    def __init__(self, command, name, is_first_start=False):
        self.name = name
        settings = [f"DISTRIBUTE_NODE_NAME={name}", f"FIRST_START={str(is_first_start).lower()}"]
        self.process = start("env", *settings, *command)

    def await_start(self):
        self.url = self.process.stdout.readline().split()[2]
        return self


class Load:
    """Opens short auctions, and bids on each one and watches it until it closes."""

    def __init__(self, hosts):
        self.hosts = hosts
        self.acknowledged = []
        self.seen = []
        self.last_status = {}
        self.is_ending = threading.Event()
        cleanup.callback(self.is_ending.set)
        threads = concurrent.futures.ThreadPoolExecutor(12)
        self.runs = [threads.submit(self.run_auctions) for _ in range(12)]

    def url(self, auction):
        return f"{random.choice(self.hosts).url}/auctions/{auction}"

    def run_auctions(self):
        while not self.is_ending.is_set():
            auction = str(uuid.uuid4())
            try:
                request("PUT", self.url(auction), {"title": "Teapot", "seconds": random.randint(1, 8), "details": [1.5]})
            except DISCONNECTED:
                continue
            bidder = threading.Thread(target=self.bid, args=[auction], daemon=True)
            bidder.start()
            until("the auction closes", lambda: self.watch(auction))
            bidder.join()

    def bid(self, auction):
        for number in itertools.takewhile(lambda _: auction not in self.last_status, itertools.count(1)):
            bid = {"id": str(uuid.uuid4()), "bidder": "bidder", "amount": f"{number}.10"}
            with contextlib.suppress(*DISCONNECTED):
                request("POST", f"{self.url(auction)}/bids", bid)
                self.acknowledged.append((auction, bid))
            time.sleep(0.1)

    def watch(self, auction):
        """Returns whether the auction has closed before the end of the connection."""
        highest = 0
        with contextlib.suppress(*DISCONNECTED), without_proxy.open(f"{self.url(auction)}/events", timeout=TIMEOUT) as lines:
            for status in (json.loads(line[5:]) for line in lines if line.startswith(b"data:") and line.endswith(b"\n")):
                amount = float(status["best"]["amount"]) if status["best"] else 0
                assert amount >= highest, f"{status} follows {highest}"
                highest = amount
                self.seen += [(auction, status["best"])] if status["best"] else []
                if status["phase"] == "closed":
                    self.last_status[auction] = status
                    return True
        return False

    def progress(self):
        wanted = len(self.acknowledged) + 100
        until("bids are acknowledged", lambda: len(self.acknowledged) >= wanted)

    def finish(self):
        """Checks that each acknowledged or seen bid is stored once."""
        self.progress()
        self.is_ending.set()
        for run in self.runs:
            run.result(TIMEOUT)

        listed = lambda: request("GET", f"{self.hosts[0].url}/auctions")
        until("all auctions close", lambda: all(status["phase"] == "closed" for status in listed().values()))
        assert self.last_status.items() <= listed().items()
        stored = {auction: request("GET", f"{self.url(auction)}/bids") for auction in self.last_status}
        for auction, bid in self.acknowledged + self.seen:
            assert stored[auction].count(bid) == 1, f"{bid} is not stored once"
        assert self.seen
        print(f"{len(stored)} auctions have closed, with all {len(self.acknowledged)} acknowledged and {len(self.seen)} seen bids")


def site_on(program, data):
    return [program, "--data", data, "--port", "0"]


def check_load(program, data):
    site = site_on(program, data)
    hosts = []
    for _ in range(3):
        hosts.append(Host(site, hosts))
    assert rejects_foreign_host(f"{hosts[0].url}/auctions") and rejects_foreign_host(f"{hosts[0].url}/list")
    load = Load(hosts)
    for at, stop in zip(itertools.cycle(range(3)), [signal.SIGTERM] * 3 + [signal.SIGKILL] * 2):
        send_half_a_request(hosts[at].url)
        load.progress()
        hosts[at].process.send_signal(stop)
        assert hosts[at].process.wait(GRACE_PERIOD) == (0 if stop == signal.SIGTERM else -stop)
        hosts[at] = Host(site, hosts[:at] + hosts[at + 1:])
        print(f"replaced a host after {stop.name}", flush=True)
    load.finish()


def free_port():
    with socket.socket(type=socket.SOCK_DGRAM) as probe:
        probe.bind(("127.0.0.1", 0))
        return probe.getsockname()[1]


def check_voters(program, data):
    """Each fault reaches the leader, because that keeps leading until it is its turn."""
    names = [f"{local}@127.0.0.1:{free_port()}" for local in "abc"]
    site = ["env", f"DISTRIBUTE_VOTERS={','.join(names)}", f"DATA_DIR={data}", "HTTP_ADDRESS=127.0.0.1:0", program]
    starting = [Voter(site, name, is_first_start=True) for name in names]
    voters = [voter.await_start() for voter in starting]
    load = Load(voters)
    for voter in voters:
        load.progress()
        voter.process.send_signal(signal.SIGSTOP)
        time.sleep(8)  # longer than a lease
        voter.process.send_signal(signal.SIGCONT)
        print(f"froze {voter.name}", flush=True)
    for at, name in enumerate(names):
        load.progress()
        voters[at].process.kill()
        voters[at].process.wait()
        shutil.rmtree(pathlib.Path(data, name.split("@")[0]))
        load.progress()
        voters[at] = Voter(site, name).await_start()
        print(f"killed {name}, deleted its files, and restarted it", flush=True)
    load.finish()

    listed = request("GET", f"{voters[0].url}/auctions")
    for voter in voters:
        voter.process.kill()
        voter.process.wait()
    launcher = start(*site)
    urls = [launcher.stdout.readline().split()[2] for _ in names]
    assert request("GET", f"{urls[0]}/auctions") == listed
    launcher.terminate()
    assert launcher.wait(GRACE_PERIOD) == 0
    print("all auctions have survived the loss of all processes")


def check_browser(program, data, picture=None):
    driver = start_driver()
    launcher = start(*site_on(program, data))
    urls = [launcher.stdout.readline().split()[2] for _ in range(3)]

    markup = "<b>Teapot</b> & cups"
    seller = Browser(driver, urls[1])
    seller.submit("#open", title=markup, seconds="3600", description=markup)
    seller.shows("#description", markup)
    buyer = Browser(driver, urls[2])
    buyer.shows("#list", markup)
    buyer.click("#list a")
    buyer.shows("#title", markup)
    buyer.submit("#bid", bidder=markup, amount="12.50")
    seller.shows("#best", f"12.50 by {markup}")
    seller.submit("#bid", bidder="seller", amount="3")
    seller.shows("#error", "Bid more than 12.50.")
    seller.submit("#open", title="Desk lamp", seconds="1")
    seller.shows("#phase", "Closed")
    if picture:
        seller.submit("#open", title="Touring bicycle", description="Steel frame, 21 gears")
        seller.shows("#best", "No bids")
        seller.submit("#bid", bidder="bidder 7", amount="140.50")
        seller.shows("#best", "140.50 by bidder 7")
        seller.save_picture(picture)
    launcher.terminate()
    assert launcher.wait(TIMEOUT) == 0
    print("a bid on one node appears on another, and markup stays text")


def main():
    checks = {"load": check_load, "browser": check_browser, "voters": check_voters}
    if len(sys.argv) < 3 or sys.argv[2] not in checks:
        sys.exit(__doc__)
    with tempfile.TemporaryDirectory() as data, cleanup:
        checks[sys.argv[2]](sys.argv[1], data, *sys.argv[3:])


if __name__ == "__main__":
    main()
