#!/usr/bin/env python3
"""Checks the bridge with the tools of other languages, and real processes on loopback. Needs Linux.

    http/checks/check.py PROGRAM CHECK..

    sockets      large bodies, and a shutdown with open streams
    stalls       a client that reads nothing loses its socket after 60 s; slow and quiet ones keep theirs
    idle         each state of a connection has a time limit
    view         a slow client gets recent values of a large view
    browser      Chromium behind nginx; exits with 77 without them
    pages        the page of the guide in Chromium, with links, large integers and a connection that breaks
    proxy        the Python of the guide notices a crash behind nginx; exits with 77 without it
    rolling      two bridges behind nginx restart in turn, and lose no request; exits with 77 without it
    overlap      the worker of the guide runs a job once, although a deployment posts it again
    schema       openapi-spec-validator and schemathesis
    python       a generated client, httpx-sse and requests
    typescript   a generated client, and the JavaScript module; needs npm
    worker       10,000 jobs, while the worker, the bridge and the host are killed
    memory       100,000 calls and 10,000 abandoned streams

`schema`, `python` and `proxy` need the packages in requirements.txt.
"""

import collections, concurrent.futures, contextlib, http.client, http.server, json, os, pathlib, re, resource, shutil, socket
import subprocess, sys, tempfile, threading, time, types, uuid

HERE = pathlib.Path(__file__).resolve().parent
sys.dont_write_bytecode = True
sys.path.append(str(HERE / "../../tests/scripts/common"))
from web import TIMEOUT, Browser, cleanup, request, start, start_driver, until

HEADERS = {"authorization": "Bearer token", "content-type": "application/json"}
os.environ["no_proxy"] = f"127.0.0.1,{os.environ.get('no_proxy', '')}"


def run(*command):
    subprocess.run(command, check=True, timeout=1200)


def reserve_port():
    """Returns a port that the system assigns to no other socket. Servers with SO_REUSEADDR can listen on it."""
    holder = cleanup.enter_context(socket.socket())
    holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    holder.bind(("127.0.0.1", 0))
    return holder.getsockname()[1]


def from_guide(language, word):
    """Returns the block of code that contains a word."""
    blocks = re.findall(f"```{language}\n(.*?)```", (HERE / "../../docs/guide/http.md").read_text(), re.DOTALL)
    [block] = [block for block in blocks if word in block]
    return block


def serve_in_thread(handler):
    """Returns the URL."""
    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    cleanup.callback(server.shutdown)
    return f"http://127.0.0.1:{server.server_port}"


def kill(process):
    process.kill()
    process.wait()


class Server:
    def __init__(self, *options, port=None):
        self.port = port or reserve_port()
        self.process = start(program, ".", str(self.port), *options)
        name, self.url = self.process.stdout.readline().split()
        self.join = f"join={name}"

    def connect(self):
        return http.client.HTTPConnection("127.0.0.1", self.port, timeout=TIMEOUT)

    def post(self, route, body, headers=HEADERS):
        """Returns the status and the JSON."""
        with contextlib.closing(self.connect()) as connection:
            response = post(connection, route, body, headers)
            return response.status, json.load(response)

    def call(self, route, body):
        status, value = self.post(route, body)
        assert status == 200, value
        return value

    def save_document(self):
        connection = self.connect()
        connection.request("GET", "/openapi.json", headers=HEADERS)
        pathlib.Path("openapi.json").write_bytes(connection.getresponse().read())


def post(connection, route, body, headers=HEADERS):
    connection.request("POST", f"/{route}", json.dumps(body).encode(), headers)
    return connection.getresponse()


def check_sockets():
    files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (64, files[1]))  # too few for the streams
    server = Server()
    resource.setrlimit(resource.RLIMIT_NOFILE, files)
    large = "x" * 20_000_000
    assert server.post("remove", large)[0] == 413
    assert server.post("remove", large, {})[0] == 401
    assert server.post("remove", large, {**HEADERS, "content-type": "text/plain"})[0] == 415

    streams = [post(server.connect(), "endless/map", {}) for _ in range(100)]
    began = time.monotonic()
    server.process.stdin.close()
    assert server.process.wait(TIMEOUT) == 0
    seconds = time.monotonic() - began
    assert all(b"event: failure" in stream.read() for stream in streams)
    assert seconds < 1, seconds
    print(f"a shutdown with 100 open streams takes {seconds:.2f} s")


def is_served(connection):
    """Returns whether the server still has its end of the connection."""
    ports = [connection.port, connection.sock.getsockname()[1]]
    sockets = [line.split() for line in pathlib.Path("/proc/net/tcp").read_text().splitlines()[1:]]
    return any([int(address.split(":")[1], 16) for address in fields[1:3]] == ports for fields in sockets)


def check_stalls():
    server = Server()
    text = "x" * 1_000_000
    drawing = {"id": str(uuid.uuid4()), "key": "a", "number": 1, "read": text, "shape": {"kind": "point"}}
    quiet = post(server.connect(), "endless/values", {})
    slow, stalled = server.connect(), server.connect()
    for connection in [slow, stalled]:
        connection.connect()
        connection.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 64 << 10)
    response = post(slow, "echo", drawing)
    began = time.monotonic()
    post(stalled, "echo", drawing)

    body = b""
    while is_served(stalled):
        assert time.monotonic() - began < TIMEOUT, "the stalled client keeps its socket"
        body += response.read(8000)
        time.sleep(1)  # the pace of the slow client
    seconds = time.monotonic() - began
    assert seconds > 59, seconds
    assert json.loads(body + response.read())["written"] == text
    server.call("publish", {"key": "a", "number": 1})
    assert next(line for line in quiet if line.startswith(b"event:")) == b"event: item\n"
    print(f"a stalled client loses its socket after {seconds:.0f} s")


def check_idle():
    server = Server()
    head = b"POST /plain HTTP/1.1\r\ncontent-length: 2\r\n\r\n"
    states = {"silent": (b"", 75), "version": (b"PRI", 75), "head": (head[:30], 75), "body": (head + b"x", 60), "idle": (head + b"xx", 75)}
    quiet = post(server.connect(), "endless/values", {})

    def seconds_until_close(sent):
        with socket.create_connection(("127.0.0.1", server.port), TIMEOUT) as connection:
            began = time.monotonic()
            connection.sendall(sent)
            while connection.recv(1000):
                pass
            return time.monotonic() - began

    times = concurrent.futures.ThreadPoolExecutor(len(states)).map(seconds_until_close, [sent for sent, _ in states.values()])
    for (state, (_, limit)), seconds in zip(states.items(), times):
        assert limit - 1 < seconds < limit + 10, (state, seconds)
    server.call("publish", {"key": "a", "number": 1})
    assert next(line for line in quiet if line.startswith(b"event:")) == b"event: item\n"
    print("connections without progress are closed, and a quiet stream stays")


def check_view():
    connection = Server().connect()
    connection.sock = socket.socket()
    connection.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 8 << 10)  # a slow link holds little
    connection.sock.connect(("127.0.0.1", connection.port))
    response = post(connection, "endless/view", {})
    rest, ages = b"", []
    while len(ages) < 15:
        *lines, rest = (rest + response.read(5000)).split(b"\n")
        ages += [time.time() - json.loads(line[6:])[0] for line in lines if line.startswith(b"data: ")]
        time.sleep(0.1)  # 50 kB/s
    assert max(ages) < 6, ages
    print(f"at 50 kB/s, a view of 50 kB is up to {max(ages):.1f} s old")


def check_schema():
    server = Server("host")
    server.save_document()
    run("openapi-spec-validator", "openapi.json")
    checks = "not_a_server_error,status_code_conformance,content_type_conformance,response_schema_conformance,unsupported_method"
    options = ["--seed", "1", "--max-examples", "50", "--exclude-path-regex", "endless|readings", "--phases", "coverage,fuzzing"]
    options += ["--header", "authorization: Bearer token", "--suppress-health-check", "too_slow"]
    run("schemathesis", "run", "openapi.json", "--url", server.url, "--checks", checks, *options)


def check_python():
    server = Server("host")
    server.save_document()
    run("openapi-python-client", "generate", "--path", "openapi.json", "--meta", "none", "--fail-on-warning")
    sys.path.append(os.getcwd())
    from bridge_client import AuthenticatedClient, models
    from bridge_client.api.default import echo, heap, mark, note, order, publish, raise_, remove, stroke
    from httpx_sse import connect_sse
    import requests

    client = AuthenticatedClient(server.url, "token", timeout=TIMEOUT)
    part = {"id": str(uuid.uuid4()), "key": "a", "number": 1, "read": "text", "shape": {"kind": "circle", "radius": 1.5}}
    [echoed] = echo.sync(client=client, body=models.DrawingInput.from_dict({**part, "parts": [part]})).parts
    assert (echoed.id, echoed.written, echoed.shape.radius) == (uuid.UUID(part["id"]), "text", 1.5)
    fill = {"Mixed": ["Clear", {"Gray": 1}, {"Pattern": {"shape": {"kind": "point"}}}]}
    fields = {"shape": {"kind": "label", "key": "b", "number": 2}, "fill": fill, "sizes": {"1": "Large"}}
    echoed = echo.sync(client=client, body=models.DrawingInput.from_dict({**part, **fields}))
    assert fields.items() <= echoed.to_dict().items() and echoed.shape.kind == "label"
    sent = {"width": 2, "is_dashed": True, "kind": "circle", "radius": 1.5}
    returned = stroke.sync(client=client, body=models.StrokeInputCircle.from_dict(sent))
    assert (returned.width, returned.is_dashed, returned.radius) == (2, True, 1.5)
    sent = {"layer": 1, "kind": "circle", "radius": 1.5, "tool": "Brush", "hairs": 3}
    returned = mark.sync(client=client, body=types.SimpleNamespace(to_dict=lambda: sent))
    assert (returned.layer, returned.radius, returned.hairs) == (1, 1.5, 3)
    returned = note.sync(client=client, body=models.NoteInputTextInput(page=1, text="a"))
    assert (returned.page, returned.text) == (1, "a")
    assert server.post("stroke", {**sent, "width": -5})[0] == 400

    text = "Zürich\x85\u2028😀"
    lines = requests.post(f"{server.url}/once", json={**part, "read": text}, headers=HEADERS, stream=True).iter_lines(decode_unicode=True)
    assert json.loads(next(line for line in lines if line.startswith("data: "))[6:])["written"] == text
    assert requests.post(f"{server.url}/heap", headers={"authorization": "Bearer token"}).status_code == 200
    assert heap.sync(client=client, body=models.EmptyInput()) > 0
    entry = models.EntryInput(key="é\u2028\n", number=7)
    assert raise_.sync(client=client, body=entry) == 0
    assert raise_.sync(client=client, body=entry).error.too_low.best == 7
    assert order.sync_detailed(client=client, body=entry).status_code == 200
    assert remove.sync(client=client, body="*").code == models.FailureCode.INVALID

    with connect_sse(client.get_httpx_client(), "POST", "/endless/values", json={}) as source:
        publish.sync(client=client, body=entry)
        remove.sync(client=client, body=entry.key)
        events = ((event.event, event.json()) for event in source.iter_sse())
        assert next(events) == ("item", {"type": "value", "key": entry.key, "value": 7})
        assert next(events) == ("item", {"type": "removed", "key": entry.key})
        server.process.stdin.close()
        assert [name for name, _ in events] == ["failure"]
    print("the generated client calls each unary route, and httpx-sse follows a feed")


def check_typescript():
    run("node", HERE / "module.mjs")
    server = Server("host")
    server.save_document()
    packages = ["openapi-fetch@0.17.0", "openapi-typescript@7.13.0", "typescript@5.9.3"]
    run("npm", "install", "--prefix", ".", "--ignore-scripts", "--no-audit", "--no-fund", *packages)
    run("node_modules/.bin/openapi-typescript", "openapi.json", "--output", "schema.d.ts")
    shutil.copy(HERE / "client.mts", ".")
    run("node_modules/.bin/tsc", "--strict", "--module", "nodenext", "--target", "es2022", "client.mts")
    run("node", "client.mjs", server.url)
    print("the generated client calls each unary route, and tsc rejects wrong fields")


def check_worker():
    count, keys = 10_000, 20
    port = reserve_port()
    webhook = f"webhook=http://127.0.0.1:{port}/"

    def start_worker():
        worker = start(sys.executable, HERE / "worker.py", str(port), "runs")
        worker.stdout.readline()
        return worker

    def is_stored(number):
        with contextlib.suppress(OSError, http.client.HTTPException):
            return bridge.post("order", {"key": str(number % keys), "number": number})[0] == 200

    def send(key):
        for number in range(key, count, keys):
            until("the message is stored", lambda: is_stored(number))

    def await_jobs(wanted):
        while len(acknowledged) < wanted:
            line = bytearray()
            until("a job runs", lambda: line.extend(lines.readline()) or line.endswith(b"\n"))
            runs.append(job := json.loads(line))
            if job["status"] == 204:
                acknowledged.add(job["value"])

    worker = start_worker()
    lines, runs, acknowledged = cleanup.enter_context(open("runs", "rb")), [], set()
    host = Server("host")
    bridge = Server(host.join, webhook)
    senders = concurrent.futures.ThreadPoolExecutor(keys).map(send, range(keys))
    await_jobs(2000)
    kill(worker)
    start_worker()
    await_jobs(4000)
    kill(bridge.process)
    bridge = Server(host.join, webhook, port=bridge.port)
    await_jobs(6000)
    kill(host.process)
    Server("host", bridge.join)
    await_jobs(count)
    list(senders)

    first_runs = collections.defaultdict(dict)
    for job in runs:
        assert first_runs[job["key"]].setdefault(job["value"], job["id"]) == job["id"]
        assert job["position"] < 2**53
    assert all(list(first_runs[str(key)]) == list(range(key, count, keys)) for key in range(keys))
    assert [[job["status"] for job in runs if job["value"] == number][:2] for number in (1, 2)] == [[200, 204], [302, 204]]
    print(f"all {count} jobs have run in order, in {len(runs)} runs")


def check_overlap():
    guide, posts, runs = {}, [], []
    exec(from_guide("python", "run_once"), guide)
    may_end = threading.Event()

    def work(number):
        runs.append(f"start {number}")
        if number == 1:
            may_end.wait(TIMEOUT)
        runs.append(f"end {number}")

    class Worker(http.server.BaseHTTPRequestHandler):
        def do_POST(self):
            job = json.loads(self.rfile.read(int(self.headers["content-length"])))
            posts.append(job["value"])
            guide["run_once"](job, work)
            with contextlib.suppress(ConnectionError):  # the first bridge has stopped
                self.send_response_only(204)
                self.end_headers()

    webhook = f"webhook={serve_in_thread(Worker)}/"
    host = Server("host")
    old = Server(host.join, webhook)
    for number in (1, 2):
        host.call("order", {"key": "a", "number": number})
    until("the job starts", lambda: runs)
    old.process.stdin.close()
    Server(host.join, webhook)
    until("the job is posted again", lambda: posts == [1, 1])
    may_end.set()
    until("the next job ends", lambda: "end 2" in runs)
    assert runs == ["start 1", "end 1", "start 2", "end 2"], runs
    print("the repetition of a running job waits for its first run")


def check_memory():
    server = Server()
    server.call("publish", {"key": "a", "number": 1})
    drawing = {"id": str(uuid.uuid4()), "key": "a", "number": 1, "read": "text", "shape": {"kind": "point"}}

    def work(streams):
        with contextlib.closing(server.connect()) as calls:
            for number in range(streams):
                for body, status in [(drawing, 200)] * 9 + [({}, 400)]:
                    response = post(calls, "echo", body)
                    assert (response.status, bool(response.read())) == (status, True)
                with contextlib.closing(server.connect()) as connection:
                    assert post(connection, ["endless/map", "endless/values"][number % 2], {}).status == 200

    work(500)
    before = server.call("heap", {})
    work(10_000)
    # Less than ten bytes for each stream, or one for each call.
    until("the heap is as before", lambda: server.call("heap", {}) < before + 100_000)
    print(f"the heap had {before} bytes, and has {server.call('heap', {})}")


def start_nginx(upstream, definitions=""):
    """Returns the URLs of the site, of a foreign page, and of the site with HTTP/1.1. The proxy has its default buffering."""
    nginx = shutil.which("nginx", path=f"{os.environ['PATH']}:/usr/sbin")
    if not (nginx and shutil.which("openssl")):
        sys.exit(77)
    run(*"openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=test -keyout key -out cert".split())
    site, foreign, plain = reserve_port(), reserve_port(), reserve_port()
    pathlib.Path("guide.html").write_text('<a href="#">next</a>' + from_guide("html", "bridge.js"))
    directories = " ".join(f"{use}_temp_path {use};" for use in ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"])
    pathlib.Path("nginx.conf").write_text(f"""
        daemon off; master_process off; pid pid; error_log stderr crit; events {{}}
        http {{
            access_log requests; {directories} ssl_certificate cert; ssl_certificate_key key; {definitions}
            server {{ listen 127.0.0.1:{site} ssl http2; location / {{ proxy_pass {upstream}; }} }}
            server {{ listen 127.0.0.1:{foreign} ssl; default_type text/html; return 200 foreign; }}
            server {{
                listen 127.0.0.1:{plain};
                location /guide.html {{ root .; }}
                location / {{ proxy_pass {upstream}; }}
            }}
        }}""")
    start(nginx, "-p", os.getcwd(), "-c", "nginx.conf")
    until("nginx listens", pathlib.Path("pid").exists)
    return f"https://127.0.0.1:{site}", f"https://127.0.0.1:{foreign}", f"http://127.0.0.1:{plain}"


def check_proxy():
    server = Server()
    *_, site = start_nginx(server.url)
    client = start(sys.executable, "-u", "-c", "import sys; sys.stderr = sys.stdout\n" + from_guide("python", "httpx").replace("http://127.0.0.1:8080", site))
    assert "reset" in client.stdout.readline()
    kill(server.process)
    assert client.wait(TIMEOUT) == 1 and "RuntimeError: the stream has broken off" in client.stdout.read()
    print("the client of the guide fails after a crash behind nginx")


def check_rolling():
    """`STOPS` sets the number of restarts."""
    servers = [Server(), Server()]
    # The stops are so frequent that a request can meet several closed ports.
    members = 8 * "".join(f"server 127.0.0.1:{server.port} max_fails=0; " for server in servers)
    *_, site = start_nginx("http://bridges", f"upstream bridges {{ {members} }} error_log errors;")
    is_done = threading.Event()

    def call_until_done():
        statuses = collections.Counter()
        connection = http.client.HTTPConnection(site.removeprefix("http://"), timeout=TIMEOUT)
        while not is_done.is_set():
            response = post(connection, "next", 1)
            response.read()
            statuses[response.status] += 1
        return statuses

    stops = int(os.environ.get("STOPS", 200))
    with concurrent.futures.ThreadPoolExecutor(200) as pool:
        clients = [pool.submit(call_until_done) for _ in range(200)]
        try:
            for _ in range(stops):
                old = servers.pop(0)
                old.process.stdin.close()
                assert old.process.wait(TIMEOUT) == 0
                old.process.stdout.close()
                servers.append(Server(port=old.port))
        finally:
            is_done.set()
    statuses = sum((client.result() for client in clients), collections.Counter())
    causes = [line for line in pathlib.Path("errors").read_text().splitlines() if "Connection refused" not in line]
    assert list(statuses) == [200], (statuses, causes[:10])
    print(f"{stops} stops lose none of {statuses[200]} requests")


class Dropper(http.server.BaseHTTPRequestHandler):
    """Serves the module, and closes the connection instead of its first response to a call."""

    protocol_version = "HTTP/1.1"
    bodies = []

    def do_GET(self):
        self.respond((HERE / "../src/bridge.js").read_bytes(), "text/javascript")

    def do_POST(self):
        self.bodies.append(self.rfile.read(int(self.headers["content-length"])))
        self.close_connection = len(self.bodies) == 1
        if not self.close_connection:
            self.respond(b"null", "application/json")

    def respond(self, body, content_type):
        self.send_response_only(200)
        self.send_header("content-type", content_type)
        self.send_header("content-length", len(body))
        self.end_headers()
        self.wfile.write(body)


def check_pages():
    driver = start_driver()
    server = Server()
    *_, site = start_nginx(server.url)
    server.call("publish", {"key": "a", "number": 0})
    page = Browser(driver, f"{site}/guide.html?0")

    def execute(script):
        return request("POST", f"{page.session}/execute/sync", {"script": script, "args": []})["value"]

    for number in range(1, 10):
        page.shows("#readings", f"a,{number - 1}")
        execute(f"window.isKept = true; document.querySelector('a').href = '?{number}'")
        server.call("publish", {"key": "a", "number": number})
        began = time.monotonic()
        page.click("a")
        page.shows("#readings", f"a,{number}")
        assert time.monotonic() - began < 30, f"load {number} waits for a connection"
    request("POST", f"{page.session}/back", {})
    assert execute("return window.isKept"), "the browser has not kept the page"
    server.call("publish", {"key": "a", "number": 10})
    page.shows("#readings", "a,10")

    module = """const { call, events } = await import("/bridge.js"), options = { headers: { authorization: "Bearer token" } };"""
    assert execute(module + """return String(await call("/next", 2n ** 53n, options))""") == str(2**53 + 1)
    assert execute(module + """return call("/next", 2 ** 53, options).catch(failure => failure.code)""") == "invalid"
    mistyped = """return events("/raedings", {}, { ...options, onReconnect() {} }).next().catch(failure => failure.code)"""
    assert execute(module + mistyped) == "not_found"

    request("POST", f"{page.session}/url", {"url": serve_in_thread(Dropper)})
    execute(module + """await call("/order", { id: crypto.randomUUID() })""")
    [first, second] = Dropper.bodies
    assert first == second
    print("ten pages load in one tab, a kept one resumes, integers are exact, and a repeated call has the same id")


def check_browser():
    driver = start_driver()
    publisher = Server()
    bridge = Server(publisher.join)
    site, foreign, _ = start_nginx(bridge.url)
    for key in "abc":
        publisher.call("publish", {"key": key, "number": 1})
    page = Browser(driver, site)
    page.shows("#map", "a,1 b,1 c,1")

    for stop, key, rest in [(lambda process: process.stdin.close(), "b", "a,1 c,1"), (kill, "c", "a,1")]:
        stop(bridge.process)
        bridge.process.wait(TIMEOUT)
        publisher.call("remove", key)
        bridge = Server(publisher.join, port=bridge.port)
        page.shows("#map", rest)
    page.shows("#state", "reconnected")

    def open_tab(url):
        request("POST", f"{page.session}/window", request("POST", f"{page.session}/window/new", {})["value"])
        request("POST", f"{page.session}/url", {"url": url})

    def execute(script):
        return request("POST", f"{page.session}/execute/sync", {"script": script, "args": []})["value"]

    for _ in range(9):
        open_tab(site)
        page.shows("#map", "a,1")
    tabs = request("GET", f"{page.session}/window/handles")["value"]
    open_tab(foreign)
    execute(f"""
        const headers = {{ "content-type": "application/json" }};
        const options = {{ method: "POST", credentials: "include", headers, body: '{{"key":"foreign","number":1}}' }};
        await Promise.allSettled(["cors", "no-cors"].map(mode => fetch("{site}/publish", {{ mode, ...options }})));""")
    rejections = ['POST /publish HTTP/2.0" 415', 'OPTIONS /publish HTTP/2.0" 401']
    until("both requests are rejected", lambda: all(line in pathlib.Path("requests").read_text() for line in rejections))

    request("POST", f"{page.session}/window", {"handle": tabs[0]})
    execute("""await (await import("/bridge.js")).call("/publish", { key: "own", number: 2 })""")
    for tab in tabs:
        request("POST", f"{page.session}/window", {"handle": tab})
        page.shows("#map", "a,1 own,2")
    print(f"the map survives restarts, {len(tabs)} tabs follow it, and a foreign page runs no handler")


if __name__ == "__main__":
    checks = [globals().get(f"check_{name}") for name in sys.argv[2:]]
    if not checks or None in checks:
        sys.exit(__doc__)
    program = os.path.abspath(sys.argv[1])
    for check in checks:
        with tempfile.TemporaryDirectory() as data, cleanup:
            os.chdir(data)
            check()
