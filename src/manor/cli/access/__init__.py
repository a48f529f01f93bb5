"""Commands for sign-in, tokens, keys, certificates, secrets and sandboxes."""
