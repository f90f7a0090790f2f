"""Compatibility aliases, needed to unpickle blocking TLS clients that were pickled by earlier releases."""

from madkv.client.io.tls import secure

SecureConnection = secure
