"""The names under which pickles of released blocking clients refer to the TLS connection factory."""

from madkv.client.io.tls import secure

SecureConnection = secure
