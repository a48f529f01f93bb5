"""The HTTP server framework of cantal and verwalter, and the commands' client (`client.py`).

Start with `service.py`. It and `pipeline.py`, which processes one request, are the only modules that import aiohttp.
`auth.py` authenticates, `access.py` authorises and guards against CSRF, `routes.py` routes, `message.py` has the types
that handlers see, `formats.py` encodes responses, and `connections.py` limits connections.
"""
