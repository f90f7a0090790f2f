"""Writes of the kinds that have no public method."""


def written(client, kind, key, value):
    """Issue a write with an asyncio or Twisted client. The result is an awaitable of its outcome."""
    return client._call_write(kind, key, value, lambda outcome: outcome)
