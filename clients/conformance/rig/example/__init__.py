"""Runs examples/two-services without Docker."""
