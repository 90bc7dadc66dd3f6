"""A customer's page for webhooks. Needs TENANT, PORT, DELIVER_URL, DELIVER_TOKEN, and PGHOST and the like."""

import json
import os
import uuid
from html import escape
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.error import HTTPError
from urllib.parse import parse_qsl, quote, urlencode
from urllib.request import Request, urlopen

import psycopg

TENANT = os.environ["TENANT"]  # In your service, the tenant of the user who is logged in.


def sql(statement: str, *values: object) -> list[tuple[Any, ...]]:
    with psycopg.connect() as tx:
        return tx.execute(statement, values).fetchall()


def deliverer(method: str, name: str, route: str, body: object = None) -> Any:
    """With ?tenant=, the deliverer does not find the target of another tenant, whatever name a form sends."""
    url = f"{os.environ['DELIVER_URL']}/targets/{quote(name, safe='')}/{route}?{urlencode({'tenant': TENANT})}"
    headers = {"Authorization": f"Bearer {os.environ['DELIVER_TOKEN']}", "Content-Type": "application/json"}
    data = None if body is None else json.dumps(body).encode()
    with urlopen(Request(url, data, headers, method=method), timeout=30) as response:
        return json.load(response)


def public_types() -> list[str]:
    return [pattern for (pattern,) in sql("SELECT pattern FROM waljet.public_event_type ORDER BY 1")]


def act(form: dict[str, str], events: list[str]) -> str:
    name = form.get("name", "")
    match form.get("do"):
        case "Add":
            if not events or not set(events) <= set(public_types()):
                return "Choose from the event types in the list."
            insert = "INSERT INTO waljet.target (name, url, events, tenant_id) VALUES (%s, %s, %s, %s) RETURNING name"
            sql(insert, str(uuid.uuid4()), form.get("url", ""), events, TENANT)
        case "Remove":
            sql("DELETE FROM waljet.target WHERE name = %s AND tenant_id = %s RETURNING name", name, TENANT)
        case "Show secret":
            return str(deliverer("GET", name, "secret")["secret"])
        case "Set Authorization":
            headers = {"Authorization": form["value"]} if "value" in form else {}
            deliverer("PUT", name, "credentials", {"headers": headers})
        case "Test":
            result = deliverer("POST", name, "test")
            return f"Test: {result['status'] or result['reason']} {result['response'] or ''}"
        case "Resend":
            deliverer("POST", name, "resend", {"event": form.get("event", "")})
        case "Retry failed events":
            deliverer("POST", name, "resend", {"dead": True})
        case "Discard failed events":
            deliverer("POST", name, "discard", {"dead": True})
    return "Done."


def actions(labels: list[str], fields: str = "", **hidden: str) -> str:
    fields += "".join(f'<input type="hidden" name="{key}" value="{escape(value)}">' for key, value in hidden.items())
    buttons = " ".join(f'<input type="submit" name="do" value="{label}">' for label in labels)
    return f'<form method="post">{fields} {buttons}</form>'


def page(message: str) -> str:
    parts = ['<!doctype html><title>Webhooks</title><link rel="icon" href="data:,"><h1>Webhooks</h1>']
    parts.append(f"<output>{escape(message)}</output>")
    query = """SELECT name, url, s.state, s.waiting FROM waljet.target t JOIN waljet.target_status s USING (name)
               WHERE t.tenant_id = %s ORDER BY created_at"""
    for name, url, state, waiting in sql(query, TENANT):
        parts.append(f"<h2>{escape(url)}</h2><p>{state}, {waiting} events wait</p>")
        parts.append(actions(["Test", "Show secret", "Retry failed events", "Discard failed events", "Remove"], name=name))
        parts.append(actions(["Set Authorization"], '<input type="password" name="value">', name=name) + "<table>")
        for attempt in deliverer("GET", name, "attempts")["attempts"]:
            texts = [attempt["at"], attempt["event_type"], attempt["status"] or attempt["reason"], attempt["response"]]
            cells = "".join(f"<td>{escape(str(text or ''))}" for text in texts)
            parts.append(f"<tr>{cells}<td>{actions(['Resend'], name=name, event=attempt['event_id'])}")
        parts.append("</table>")
    box = '<label><input type="checkbox" name="events" value="{0}" checked> {0}</label>'
    boxes = " ".join(box.format(escape(pattern)) for pattern in public_types())
    parts.append(actions(["Add"], f'<input name="url" placeholder="URL"> {boxes}'))
    return "\n".join(parts)


class Handler(BaseHTTPRequestHandler):
    def do_GET(self, message: str = "") -> None:
        body = page(message).encode()
        self.send_response(200)
        self.send_header("Content-Type", "text/html; charset=utf-8")
        self.send_header("Cache-Control", "no-store")
        self.end_headers()
        self.wfile.write(body)

    def do_POST(self) -> None:
        if self.headers["Sec-Fetch-Site"] != "same-origin":  # The form of another site must not act for the user.
            return self.send_error(403)
        fields = parse_qsl(self.rfile.read(int(self.headers["Content-Length"])).decode())
        try:
            message = act(dict(fields), [value for key, value in fields if key == "events"])
        except psycopg.errors.CheckViolation as error:
            message = str(error.diag.message_primary)
        except HTTPError as error:
            message = json.load(error)["error"]["message"]
        return self.do_GET(message)


ThreadingHTTPServer(("127.0.0.1", int(os.environ["PORT"])), Handler).serve_forever()
