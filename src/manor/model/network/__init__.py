"""The container network as verwalter and lithos describe it to each other. Start with `service_map.py`."""
