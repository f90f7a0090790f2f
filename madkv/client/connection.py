"""A compatibility alias, needed to unpickle blocking clients that were pickled by version 0.1.0."""

from madkv.client.connector import plain

BlockingConnection = plain
