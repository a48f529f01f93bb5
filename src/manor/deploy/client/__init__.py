"""How commands talk to a cluster and wait for it: one connection, one loop, and pure conditions."""
