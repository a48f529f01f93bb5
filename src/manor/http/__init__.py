"""The HTTP server framework of cantal and verwalter, and the commands' client (`client.py`).

Start with `service.py`. `pipeline.py` processes one request, for `aiohttp_server.py` or the smaller `h11_server.py`.
`auth.py` authenticates, `access.py` authorises and guards against CSRF, `routes.py` routes, `message.py` has the types
that handlers see, `formats.py` encodes responses, and `connections.py` limits connections. `trust/` has the keys,
signatures and tokens.
"""
