"""Backends for other frameworks, each an optional extra; see docs/integrations.md.

`django.py` is a cache and a session engine, and `limits.py` a storage for rate limiters. `common.py` has what they
share: the client, the key names and the TTLs.
"""
