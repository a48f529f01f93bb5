"""Compare what each kind of mount keeps under manor with a recording from a real Docker engine.

- `cases.py`: the table's rows. Each is a service with one mount, one source and a number of replicas.
- `checkout.py`: the projects of those services, their images, and the user's files and edits.
- `probe`, `probes.py`: the services' program, which writes and lists files on request, and its client.
- `events.py`: the table's columns, which every engine goes through.
- `recording.py`, `docker.json`: what Docker keeps.
- `refusals.py`: which cases a refusal is about, and how a user follows it.
- `test_mounts.py`: runs the events on a manor node, and compares.

Each instance writes a mark before every event, into the mount and into its writable layer. A cell lists the files:

    / edited=two touched=one2a3a written=2a3a! layer=3a

This mount is a directory. It has the user's edit, and the first instance's marks from before events 2 and 3. Another
user of the container cannot read `written`.

A cell passes if it equals Docker's, or if `manor deploy` has refused it and changed nothing. If the refusal names a
remedy, the test follows it, and the cell must then equal Docker's. The writable layer of a service that mounts `.` is
not compared after an edit, because that changes its built image.

pytest's `-k whole` compares the table in six parts, and `-k seeded` a sample.
`python -m tests.deploy.compose.reference mounts` records only this table.
"""
