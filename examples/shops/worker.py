#!/usr/bin/env python3
"""Books the sales of all shops in a SQLite file. Usage: WEBHOOK_TOKEN=SECRET worker.py PORT FILE"""

import hmac, http.server, json, os, sqlite3, sys

expected = f"Bearer {os.environ['WEBHOOK_TOKEN']}".encode()
books = sqlite3.connect(sys.argv[2], isolation_level=None)
books.execute("CREATE TABLE IF NOT EXISTS sales (id TEXT PRIMARY KEY, shop TEXT, cents INTEGER)")


class Worker(http.server.BaseHTTPRequestHandler):
    timeout = 5  # seconds for which a silent client delays the others

    def do_POST(self):
        if not hmac.compare_digest(self.headers.get("authorization", "").encode(), expected):
            return self.send_error(401)
        job = json.loads(self.rfile.read(int(self.headers["content-length"])))
        cents = job["value"]["pieces"] * job["value"]["cents"]
        # A job can run twice, and then has the same id.
        books.execute("INSERT OR IGNORE INTO sales VALUES (?, ?, ?)", (job["id"], job["key"], cents))
        print(f"{job['key']} has sold for {cents / 100:.2f}", flush=True)
        self.send_response_only(204)
        self.end_headers()


http.server.HTTPServer.request_queue_size = 128  # concurrent jobs wait there
server = http.server.HTTPServer(("127.0.0.1", int(sys.argv[1])), Worker)
print(f"listening on http://127.0.0.1:{server.server_port}", flush=True)
server.serve_forever()
