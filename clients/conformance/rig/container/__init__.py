"""Runs our image, Compose files and pods with Podman, without a registry and without a route to the outside."""
