#!/usr/bin/env python3
"""Checks the chain of shops with real processes on loopback. Needs Unix.

    tests/scripts/shops.py PROGRAM apart               starts backends and a till one by one, each with its own files
    tests/scripts/shops.py PROGRAM browser [PICTURE]   uses the page in headless Chromium; exits with 77 without `chromedriver`
"""

import json, os, pathlib, shutil, signal, subprocess, sys, tempfile, time, urllib.error, urllib.request

sys.dont_write_bytecode = True
sys.path.append(str(pathlib.Path(__file__).resolve().parent / "common"))
from web import GRACE_PERIOD, TIMEOUT, Browser, cleanup, rejects_foreign_host, request, send_half_a_request, start, start_driver, without_proxy


def await_update(url, condition):
    deadline = time.monotonic() + TIMEOUT
    with without_proxy.open(f"{url}/events/**", timeout=TIMEOUT) as lines:
        for line in lines:
            assert time.monotonic() < deadline, "no such update in time"
            if line.startswith(b"data:") and condition(update := json.loads(line[5:])):
                return update
    raise AssertionError("the events have ended")


def status_of_failure(method, url):
    try:
        request(method, url)
    except urllib.error.HTTPError as error:
        return error.code


def check_apart(program, data):
    def start_backend(name, *options):
        names = ["--name", f"{name}@127.0.0.1:0", "--gate", "gate@127.0.0.1:0"]
        process = start(program, "backend", *names, "--port", "0", "--data", data / name, *options)
        return process, *process.stdout.readline().split()[::2]

    os.environ["WEBHOOK_TOKEN"] = "token"
    worker = start(sys.executable, pathlib.Path(__file__).parent / "../../examples/shops/worker.py", "0", data / "books.db")
    webhook = worker.stdout.readline().split()[-1]
    first, name, _, url = start_backend("a", "--webhook", webhook)
    (data / "b").mkdir()
    for cookie in (data / "a").glob("*.cookie"):
        shutil.copy(cookie, data / "b")
    second, _, gate, _ = start_backend("b", "--join", name, "--store", name)
    subprocess.run([program, "issue", "west/cork", "--data", data / "a"], check=True)
    shutil.move(data / "a/west/cork", data / "till")
    till = start(program, "till", "--data", data / "till", "--join", gate.split("@")[1])

    send_half_a_request(url)
    receipt = await_update(url, lambda update: update.get("receipt"))["receipt"]
    assert without_proxy.open(f"{url}/receipts/{receipt}", timeout=TIMEOUT).read().startswith(b"west/cork\n")
    assert start(program, "till", "--data", data / "till", "--join", gate).wait(TIMEOUT) == 1
    assert not (data / "b/shops.db").exists()
    assert worker.stdout.readline().startswith("west/cork has sold")
    assert status_of_failure("POST", webhook) == 401
    assert rejects_foreign_host(f"{url}/receipts/{receipt}") and rejects_foreign_host(f"{url}/updates")
    request("PUT", f"{url}/prices/Tea", 295)
    await_update(url, lambda update: "prices" in update and update["prices"]["cents"]["Tea"] == 295)
    line = urllib.request.Request(f"{url}/tills/west/cork", b'{"id": "1", "text": "a line"}', {"content-type": "application/json"})
    for _repetition in range(2):
        paper = without_proxy.open(line, timeout=TIMEOUT).read()
        assert paper.endswith(b"\na line") and paper.count(b"a line") == 1
    assert status_of_failure("GET", f"{url}/events/**/cork") == 400
    assert status_of_failure("DELETE", f"{url}/tills/west/kork") == 404
    await_update(url, lambda update: "west/kork" in update.get("withdrawn", {}))
    for process in till, second, first:
        process.terminate()
        assert process.wait(GRACE_PERIOD) == 0
    print("a sale at one backend has its receipt at another")


def check_browser(program, data, picture=None):
    driver = start_driver()
    launcher = start(program, "--data", data, "--port", "0")
    lines = [launcher.stdout.readline().split() for _ in range(9)]
    processes = {line[0].split("@")[0]: int(line[-1]) for line in lines[:8]}
    cell = lambda shop, name: f"[data-shop='{shop}'] .{name}"

    page = Browser(driver, lines[8][1], height=680)
    page.shows_all(".status", ["online"] * 5)
    page.find(f"{cell('south/naples', 'receipt')}:not([hidden])")
    os.kill(processes["south/naples"], signal.SIGKILL)
    os.kill(processes["b"], signal.SIGKILL)
    page.submit("#price", amount="3.55")
    page.shows("#prices", "Bread 3.55, Coffee 4.50, Tea 2.80")
    page.click(cell("north/oslo", "region"))
    page.shows_all(".name", ["bergen", "oslo", "tromso"])
    page.shows_all(".prices", ["2"] * 3)

    markup = "<b>Closing</b> & <img src=x>"
    page.click(cell("north/oslo", "name"))
    page.shows_all(".status", ["online"])
    page.submit("#print", line=markup)
    page.find("#paper:not(:empty)")
    assert page.texts("#paper")[0].endswith(markup)
    page.click("#withdraw")
    request("POST", f"{page.session}/alert/accept", {})
    page.shows_all(".status", ["withdrawn"])
    # Usually in the same second as the withdrawal, which must not cover the new credential.
    subprocess.run([program, "issue", "north/oslo", "--data", data], check=True)

    request("POST", f"{page.session}/url", {"url": lines[2][4]})
    page.shows_all(".status", ["online", "withdrawn", "online", "cut off", "online"])
    page.find(f"{cell('north/oslo', 'freezer')}:not(:empty)")
    if picture:
        page.save_picture(picture)

    (data / "new").mkdir()
    shutil.copy(data / "north/oslo/till.guest", data / "new")
    readmitted = start(program, "till", "--data", data / "new", "--join", lines[0][2])
    page.shows(cell("north/oslo", "status"), "online")
    page.submit("#price", amount="3.60")
    await_update(lines[2][4], lambda update: update.get("shop") == "north/oslo" and (update.get("lastReading") or {}).get("prices") == 3)
    readmitted.terminate()
    page.shows(cell("north/oslo", "status"), "cut off")
    launcher.terminate()
    assert launcher.wait(TIMEOUT) == 0
    print("the page follows the shops through a lost backend, a lost till and a withdrawal, and markup stays text")


def main():
    checks = {"apart": check_apart, "browser": check_browser}
    if len(sys.argv) < 3 or sys.argv[2] not in checks:
        sys.exit(__doc__)
    with tempfile.TemporaryDirectory() as data, cleanup:
        checks[sys.argv[2]](sys.argv[1], pathlib.Path(data), *sys.argv[3:])


if __name__ == "__main__":
    main()
