"""Translate Traefik's labels into `x-manor.routes`. Start with `translation.py`.

Whatever might restrict access and has no equivalent is an error, so that nothing is served more openly than before.
"""
