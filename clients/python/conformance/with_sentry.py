"""Runs worker.py with the SDK of Sentry. Its reports go to standard output."""

import logging
import os
import runpy

import sentry_sdk
from sentry_sdk.envelope import Envelope
from sentry_sdk.integrations.logging import LoggingIntegration


class Printer(sentry_sdk.Transport):
    def capture_envelope(self, envelope: Envelope) -> None:
        if report := envelope.get_event():
            exception = report["exception"]["values"][-1]["type"]
            os.write(1, f"sentry {exception} {report['logentry']['formatted']}\n".encode())


sentry_sdk.init(
    transport=Printer(), integrations=[LoggingIntegration(event_level=logging.ERROR)], auto_enabling_integrations=False
)
runpy.run_path("worker.py")
