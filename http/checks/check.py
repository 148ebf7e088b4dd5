#!/usr/bin/env python3
"""Checks the bridge with the tools of other languages, and real processes on loopback. Needs Linux.

    http/checks/check.py PROGRAM CHECK..

    sockets      large bodies, and a shutdown with open streams
    stalls       a client that reads nothing loses its socket after 60 s; slow and quiet ones keep theirs
    browser      Chromium behind nginx; exits with 77 without them
    schema       openapi-spec-validator and schemathesis
    python       a generated client, and httpx-sse
    typescript   a generated client, and the JavaScript module; needs npm
    worker       10,000 jobs, while the worker, the bridge and the host are killed
    memory       100,000 calls and 10,000 abandoned streams

`schema` and `python` need the packages in requirements.txt.
"""

import collections, concurrent.futures, contextlib, http.client, json, os, pathlib, resource, shutil, socket, subprocess, sys
import tempfile, time, uuid

HERE = pathlib.Path(__file__).resolve().parent
sys.dont_write_bytecode = True
sys.path.append(str(HERE / "../../examples/common"))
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


def check_schema():
    server = Server("host")
    server.save_document()
    run("openapi-spec-validator", "openapi.json")
    checks = "not_a_server_error,status_code_conformance,content_type_conformance,response_schema_conformance,unsupported_method"
    options = ["--seed", "1", "--max-examples", "50", "--exclude-path-regex", "endless", "--phases", "coverage,fuzzing"]
    options += ["--header", "authorization: Bearer token", "--suppress-health-check", "too_slow"]
    run("schemathesis", "run", "openapi.json", "--url", server.url, "--checks", checks, *options)


def check_python():
    server = Server("host")
    server.save_document()
    run("openapi-python-client", "generate", "--path", "openapi.json", "--meta", "none", "--fail-on-warning")
    sys.path.append(os.getcwd())
    from bridge_client import AuthenticatedClient, models
    from bridge_client.api.default import echo, heap, order, publish, raise_, remove
    from httpx_sse import connect_sse

    client = AuthenticatedClient(server.url, "token", timeout=TIMEOUT)
    part = {"id": str(uuid.uuid4()), "key": "a", "number": 1, "read": "text", "shape": {"kind": "circle", "radius": 1.5}}
    [echoed] = echo.sync(client=client, body=models.DrawingInput.from_dict({**part, "parts": [part]})).parts
    assert (echoed.id, echoed.written, echoed.shape.radius) == (uuid.UUID(part["id"]), "text", 1.5)
    fill = {"Mixed": ["Clear", {"Gray": 1}, {"Pattern": {"shape": {"kind": "point"}}}]}
    fields = {"shape": {"kind": "label", "key": "b", "number": 2}, "fill": fill, "sizes": {"1": "Large"}}
    echoed = echo.sync(client=client, body=models.DrawingInput.from_dict({**part, **fields}))
    assert fields.items() <= echoed.to_dict().items() and echoed.shape.kind == "label"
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


def start_nginx(upstream):
    """Returns the URLs of the site and of a foreign page. The proxy has its default buffering."""
    nginx = shutil.which("nginx", path=f"{os.environ['PATH']}:/usr/sbin")
    if not (nginx and shutil.which("openssl")):
        sys.exit(77)
    run(*"openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=test -keyout key -out cert".split())
    site, foreign = reserve_port(), reserve_port()
    directories = " ".join(f"{use}_temp_path {use};" for use in ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"])
    pathlib.Path("nginx.conf").write_text(f"""
        daemon off; master_process off; pid pid; error_log stderr crit; events {{}}
        http {{
            access_log requests; {directories} ssl_certificate cert; ssl_certificate_key key;
            server {{ listen 127.0.0.1:{site} ssl http2; location / {{ proxy_pass {upstream}; }} }}
            server {{ listen 127.0.0.1:{foreign} ssl; default_type text/html; return 200 foreign; }}
        }}""")
    start(nginx, "-p", os.getcwd(), "-c", "nginx.conf")
    until("nginx listens", pathlib.Path("pid").exists)
    return f"https://127.0.0.1:{site}", f"https://127.0.0.1:{foreign}"


def check_browser():
    driver = start_driver()
    publisher = Server()
    bridge = Server(publisher.join)
    site, foreign = start_nginx(bridge.url)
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
