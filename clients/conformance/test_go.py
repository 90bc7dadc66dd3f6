"""The example in Go. The other tests have its code for the protocol, but with another handler."""

import pytest
from rig.process import Process
from rig.programs import registered
from rig.service import Service

import waljet


def test_the_example_in_go_bills_an_order(service: Service) -> None:
    program = registered()["go"]
    if obstacle := program.obstacle():
        pytest.skip(f"go: {obstacle}")
    service.sql("CREATE TABLE IF NOT EXISTS invoice (event_id uuid, order_id text)")
    variables = {"DATABASE_URL": f"{service.postgres.url()}?sslmode=disable", "NATS_URL": service.nats.url}
    worker = Process(service.folder / "billing-go", ["../run", "billing"], variables=variables, folder=program.folder)
    try:
        event_id = waljet.publish(service.connection, "order.created", 7, alone=True)
        query = "SELECT order_id FROM invoice WHERE event_id = %s"
        worker.wait_until("to bill the order", lambda: service.sql(query, [event_id]) == [("7",)])
        assert worker.stop() == 0
    finally:
        worker.kill()
