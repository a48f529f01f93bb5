"""Compose files as a front end: parse `compose.yaml`, and compile it to manor's native files.

parser/        files to the canonical model
spec.py        that model as structs
compiler.py    the model to vagga.yaml, release.yaml and manor.yaml; start here
keys.py        which keys are supported, ignored or refused
images.py, container.py, mounts.py, scheduling.py, ports.py    one aspect of a service each
"""
