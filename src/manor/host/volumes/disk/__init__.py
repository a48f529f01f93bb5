"""A volume's directory on a node, and the hidden directories beside it. It runs as root. Start with `volume.py`."""
