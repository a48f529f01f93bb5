"""Compose files as a front end: parse `compose.yaml`, and compile it to manor's native files."""
