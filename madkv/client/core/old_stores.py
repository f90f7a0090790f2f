"""Keeps a client away from a store below the floor level, which would misread some calls. No I/O of its own."""

import json

from madkv.errors import ProtocolError, TooOld
from madkv.model.advice import too_old_to_use
from madkv.model.old_nodes import PEER_LEVEL, is_too_old, may_be_too_old
from madkv.wire import codec
from madkv.wire.pending_calls import Caller


async def doubt_about(connection: Caller, where: str) -> ProtocolError | None:
    """Ask a node of an older version for its format level. Raises TooOld, and the errors of a call.

    If the node may only be lagging, return the error with which the client goes on to another replica.
    """
    response = await connection.call(codec.STATUS, b"")
    try:
        status = json.loads(codec.take_answer_blob(response, b"status"))
        if is_too_old(status):
            raise TooOld(too_old_to_use(where))
        if may_be_too_old(status):
            return ProtocolError(f"it runs an older version of MadKV, and has not reached format level {PEER_LEVEL}")
    except ValueError, TypeError, AttributeError, RecursionError:
        raise ProtocolError("its response is not a node status") from None
    return None
