"""A webhook that appends each run to a file. The first attempts of the messages 1 and 2 get status 200 and 302.

    worker.py PORT FILE
"""

import contextlib, http.server, json, sys

runs = open(sys.argv[2], "ab", buffering=0)


class Worker(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def handle(self):
        with contextlib.suppress(ConnectionError):  # the check kills the bridge
            super().handle()

    def do_POST(self):
        assert self.headers["authorization"] == "Bearer token"
        job = json.loads(self.rfile.read(int(self.headers["content-length"])))
        status = {(1, 1): 200, (2, 1): 302}.get((job["value"], job["attempt"]), 204)
        runs.write(json.dumps({**job, "status": status}).encode() + b"\n")
        self.send_response_only(status)
        self.send_header("location", "/")
        self.send_header("content-length", 0)
        self.end_headers()


http.server.ThreadingHTTPServer.request_queue_size = 64
server = http.server.ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Worker)
print("listening", flush=True)
server.serve_forever()
