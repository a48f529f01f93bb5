"""Container networking: routed links with service discovery, and the older bridge.

`routing.py` decides where traffic goes, `ruleset.py` expresses that in nftables, and `router.py` applies it to the
kernel. Start with `router.py`. `overlay.py` joins the nodes' subnets, and `name_service.py` gives containers DNS.
"""
