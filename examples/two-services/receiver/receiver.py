"""Stands for a customer and a carrier, and prints each webhook. A real receiver is in examples/webhooks."""

import json
import os
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


class Handler(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        event = json.loads(self.rfile.read(int(self.headers["content-length"])))
        # One write, so that the lines of several threads do not mix.
        os.write(1, f"{self.path} {self.headers['webhook-id']} {event['type']} {json.dumps(event['data'])}\n".encode())
        self.send_response_only(204)
        self.end_headers()


host, _, port = os.environ["LISTEN"].partition(":")
ThreadingHTTPServer((host, int(port)), Handler).serve_forever()
