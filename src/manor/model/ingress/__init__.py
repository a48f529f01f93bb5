"""What the ingress is to serve, and what it reports. `verwalter/ingress/` runs it. Start with `routes.py`."""
