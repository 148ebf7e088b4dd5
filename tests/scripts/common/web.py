"""Processes, requests and headless Chromium, for the checks of the examples with a page."""

import base64, contextlib, json, os, pathlib, shutil, socket, subprocess, sys, time, urllib.error, urllib.parse, urllib.request

TIMEOUT = 90
GRACE_PERIOD = 20

without_proxy = urllib.request.build_opener(urllib.request.ProxyHandler({}))
cleanup = contextlib.ExitStack()


def request(method, url, body=None):
    data = None if body is None else json.dumps(body).encode()
    sent = urllib.request.Request(url, data, {"content-type": "application/json"}, method=method)
    with without_proxy.open(sent, timeout=TIMEOUT) as response:
        return json.loads(response.read() or "null")


def rejects_foreign_host(url):
    try:
        without_proxy.open(urllib.request.Request(url, headers={"host": "example.com"}), timeout=TIMEOUT)
    except urllib.error.HTTPError as error:
        return error.code == 403
    return False


def send_half_a_request(url):
    """Keeps the connection open until the check ends."""
    address = urllib.parse.urlsplit(url)
    connection = cleanup.enter_context(socket.create_connection((address.hostname, address.port)))
    connection.sendall(b"GET / HTTP/1.1\r\nHost: ")


def until(what, condition):
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        assert time.monotonic() < deadline, f"not in time: {what}"
        time.sleep(0.05)


def start(*command):
    process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    cleanup.callback(process.wait)
    cleanup.callback(process.kill)
    return process


def start_driver():
    if not shutil.which("chromedriver"):
        sys.exit(77)
    started = next(line for line in start("chromedriver", "--port=0").stdout if "started successfully" in line)
    return f"http://127.0.0.1:{started.split()[-1].rstrip('.')}"


class Browser:
    def __init__(self, driver, url, height=600):
        flags = ["--headless", "--disable-gpu", "--disable-background-networking", "--disable-component-update"]
        flags += ["--no-proxy-server", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"]
        flags += ["--disable-dev-shm-usage", f"--window-size=940,{height}", *["--no-sandbox"] * (os.geteuid() == 0)]
        wanted = {"goog:chromeOptions": {"args": flags}, "timeouts": {"implicit": 1000 * TIMEOUT}, "acceptInsecureCerts": True}
        session = request("POST", f"{driver}/session", {"capabilities": {"alwaysMatch": wanted}})
        self.session = f"{driver}/session/{session['value']['sessionId']}"
        cleanup.callback(request, "DELETE", self.session)
        request("POST", f"{self.session}/url", {"url": url})

    def find(self, selector):
        [found] = request("POST", f"{self.session}/element", {"using": "css selector", "value": selector})["value"].values()
        return f"{self.session}/element/{found}"

    def click(self, selector):
        request("POST", f"{self.find(selector)}/click", {})

    def submit(self, form, **fields):
        for name, text in fields.items():
            field = self.find(f"{form} [name={name}]")
            request("POST", f"{field}/clear", {})
            request("POST", f"{field}/value", {"text": text})
        self.click(f"{form} button")

    def shows(self, selector, text):
        until(f"{selector} shows {text}", lambda: request("GET", f"{self.find(selector)}/text")["value"] == text)

    def texts(self, selector):
        script = "return [...document.querySelectorAll(arguments[0])].map(element => element.innerText)"
        return request("POST", f"{self.session}/execute/sync", {"script": script, "args": [selector]})["value"]

    def shows_all(self, selector, texts):
        until(f"{selector} show {texts}", lambda: self.texts(selector) == texts)

    def save_picture(self, path):
        pathlib.Path(path).write_bytes(base64.b64decode(request("GET", f"{self.session}/screenshot")["value"]))
