"""Image and release delivery to nodes. Independent of verwalter and lithos: callers say where images go.

Start with `manifest.py`, which defines an image. `client/push.py` uploads one, and `client/spread.py` follows it to
the other nodes. `receiver.py` and `objects.py` verify and install it. `releases.py` stores the release, which is
published last.
"""
