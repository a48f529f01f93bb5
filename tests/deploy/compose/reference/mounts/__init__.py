"""Compare what each kind of mount keeps under manor with a recording from a real Docker engine.

- `cases.py`: the table's rows. Each is a service with one mount, one source and a number of replicas.
- `checkout.py`: the projects of those services, their images, and the user's files and edits.
- `probe`, `probes.py`: the services' program, which writes and lists files on request, and its client.
- `events.py`: the table's columns, which every engine goes through.
- `recording.py`, `docker.json`: what Docker keeps.
- `refusals.py`: which cases a refusal is about, and how a user follows it.
- `test_mounts.py`: runs the events on a manor node, and compares.
"""
