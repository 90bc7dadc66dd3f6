"""Receives webhooks: verifies the signature, and processes each event once. Needs WEBHOOK_SECRET, PORT, and PGHOST and the like."""

import os
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import psycopg
from psycopg.types.json import Jsonb
from standardwebhooks.exceptions import WebhookVerificationError
from standardwebhooks.webhooks import Webhook

LONGEST_BODY = 2 << 20
webhook = Webhook(os.environ["WEBHOOK_SECRET"])


class Handler(BaseHTTPRequestHandler):
    timeout = 10

    def do_POST(self) -> None:
        self.send_response(self.process())
        self.end_headers()

    def process(self) -> int:
        length = self.headers.get("content-length", "")
        if not length.isdecimal() or int(length) > LONGEST_BODY:
            return 413
        try:
            # Verify the bytes as they came: JSON that was parsed and written again has another signature.
            event = webhook.verify(self.rfile.read(int(length)), dict(self.headers.items()))
        except (WebhookVerificationError, ValueError):
            return 401
        try:
            # The id and the effect are one transaction. A request with the same id waits for it, and then does nothing.
            with psycopg.connect() as tx:
                new = tx.execute("INSERT INTO webhook_seen (id) VALUES (%s) ON CONFLICT DO NOTHING", [self.headers["webhook-id"]])
                if new.rowcount and event["type"] == "order.created":
                    tx.execute("INSERT INTO received_order (data) VALUES (%s)", [Jsonb(event["data"])])
        except psycopg.Error as error:
            self.log_error("%s", error)
            return 503  # The event comes again.
        return 204  # Only after the commit. Also for an id that is known, and for a type that is not.


ThreadingHTTPServer(("127.0.0.1", int(os.environ["PORT"])), Handler).serve_forever()
