"""A compatibility alias, needed to unpickle blocking clients that were pickled by release 0e996ea."""

from madkv.client.connector import plain

BlockingConnection = plain
