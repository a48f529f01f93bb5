"""Give a fake agent the `get` of a real client."""

import msgspec


def release_base(release):
    """Return the response of `/v1/delivery/base`."""
    return {"release": release, "fingerprint_key": "00", "machine": "x86_64"}


def decode(response, into=object):
    """Return a response, given as JSON or as structs, as a client would decode it. An exception is raised."""
    if isinstance(response, Exception):
        raise response
    return msgspec.json.decode(msgspec.json.encode(response), type=into)


def decoding(respond):
    """Turn `respond(path)` into `get(path, into)`."""
    return lambda path, into=object: decode(respond(path), into)


def decoding_method(respond):
    """Turn `respond(self, path)` into the method `get(path, into)`."""
    return lambda self, path, into=object: decode(respond(self, path), into)
