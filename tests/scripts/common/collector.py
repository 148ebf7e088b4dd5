"""Receiver of spans for run.sh. Prints its port, and then trace, id, parent and name of each span in OTLP over HTTP."""

import io
from collections import defaultdict
from http.server import BaseHTTPRequestHandler, HTTPServer


def varint(stream):
    byte = stream.read(1)[0]
    return byte if byte < 128 else byte - 128 + 128 * varint(stream)


def fields(message):
    """Returns the values of a protobuf message by field number."""
    stream, values = io.BytesIO(message), defaultdict(list)
    while stream.tell() < len(message):
        number, kind = divmod(varint(stream), 8)
        values[number].append(varint(stream) if kind == 0 else stream.read({1: 8, 5: 4}.get(kind) or varint(stream)))
    return values


class Collector(BaseHTTPRequestHandler):
    def do_POST(self):
        assert self.path == "/v1/traces"
        for resource in fields(self.rfile.read(int(self.headers["content-length"])))[1]:
            for scope in fields(resource)[2]:
                for span in map(fields, fields(scope)[2]):
                    print(*(b"".join(span[number]).hex() or "-" for number in (1, 2, 4)), span[5][0].decode(), flush=True)
        self.send_response_only(200)
        self.end_headers()


server = HTTPServer(("127.0.0.1", 0), Collector)
print(server.server_port, flush=True)
server.serve_forever()
