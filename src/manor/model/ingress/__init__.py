"""What the ingress is to serve, and what it reports. `ingress/` runs it. Start with `routes.py`."""
