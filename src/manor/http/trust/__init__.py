"""Authentication and encryption, shared by cantal, verwalter and delivery.

`keys.py`: the cluster key and packet encryption. `replay.py`: replay protection for packets. `requests.py`: signed HTTP
requests between nodes. `tokens.py`: bearer tokens and roles for users. `plain_cbor.py`: decodes untrusted CBOR.
`node_name.py`: the name under which the other nodes know this machine.

A token has the form `NAME.SECRET`, so checking one costs one scrypt hash, however many tokens there are.
"""
