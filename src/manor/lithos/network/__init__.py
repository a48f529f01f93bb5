"""Container networking: routed links with service discovery, and the older bridge.

`routing.py` decides where traffic goes, `ruleset.py` expresses that in nftables, and `router.py` applies it to the
kernel. Start with `router.py`. `overlay.py` joins the nodes' subnets. `dns_resolver.py` answers a container's
name lookups, in the process of `name_server.py`.

Design decisions:

- Links are routed, not bridged. With `bridge-nf-call-iptables`, which Docker enables, translated traffic between
  containers on one bridge is lost.
- Node ports belong to services, not instances. A node then hides its own restarts from the cluster, and a stale map
  cannot lead to another project.
- Policy is keyed by link group, not address. Another container of a sandbox starts without running `nft`.
- Declared ports do not use the overlay network. They work with containers that started before it existed.
- Overlay addresses follow from the instance's name. A restart needs no new map, and an address goes to another project
  only if no other is free.
- Service names are in `/etc/hosts` too. Virtual IPs never change, so most lookups need no server.
- A shared namespace has no owner. A member opens it through another member's PID (`shared_namespace.py`), so
  either can restart alone.
- Direct ports follow the ingress. lithos opens only what `ports.json` lists and the sandbox allows
  (`published_ports.py`). Following the service map instead would let a deployment expose a program of the node,
  by publishing its port.
- A pause is a relay that retries. `scheduler/pauses.py` marks the service, and the client's node redirects its virtual
  IP to `relay.py`. The service's node only refuses: after the drain it closes the old instance
  (`last_requests.py`), and it opens the successor without a new schedule. Dropping SYNs instead would add
  seconds of back-off and fail short connect timeouts, and not every kernel has nftables' `queue`.
- The name server is a process of its own. The supervisor may crash or re-execute itself. Its launcher
  binds the sockets inside each container's namespace and hands them over. After an upgrade it re-executes itself with
  them.
"""
