"""Commands that set up the nodes, report on them, and drain, reboot or remove them."""
