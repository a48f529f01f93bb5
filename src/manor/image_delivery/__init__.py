"""Image and release delivery to nodes. Independent of verwalter and lithos: callers say where images go.

Start with `manifest.py`, which defines an image. `deploy/client/push.py` uploads one, and `deploy/client/spread.py`
follows it to the other nodes. `receiver.py` and `objects.py` verify and install it. `releases.py` stores the release,
which is published last. vagga builds the images.

A node calls `syncfs` instead of `fsync` per file, which would take tens of seconds for a typical image and could stall
a leader. Uploads by rsync are copied before they are verified: an account that can write to the staging directory could
otherwise keep a file open and change it later, in every image that shares it.

A node that has a part of an image in another sandbox copies it, if the sender proves to have it too (`proof.py`).

A delivery is `begin` (the manifest), `objects`, `commit`, `spread` and the release, all below `/v1/delivery/`. Every
request is idempotent, so the same push resumes after either side was killed. If the first node's disk fails, the sender
tries another. A dead node is skipped, and later fetches the images that the schedule names.
"""
