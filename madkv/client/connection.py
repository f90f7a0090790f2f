"""The name under which pickles of 0e996ea's blocking client refer to the plain connection factory."""

from madkv.client.blocking import plain

BlockingConnection = plain
