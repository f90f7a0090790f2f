"""Recognises pops: commands that remove an element, and report it only in their reply. No I/O.

After a timeout, nobody would learn which element such a command has taken. So the executor waits for its commit.
For the same reason, it stops sending that commit when the client gives up: see `presence`.
"""

from madkv.gateway.resp import NULL_ARRAY, Reply, Words
from madkv.gateway.view import View

_POPS = {"lpop", "rpop", "lmpop", "lmove", "rpoplpush", "spop", "zpopmin", "zpopmax", "zmpop", "getdel"}
# Queues also build a pop from two commands, such as ZRANGEBYSCORE and ZREMRANGEBYSCORE for the jobs that are due.
# GET and LINDEX are left out, because locks and rate limiters use them before a removal, and need their timeout.
_READS = {
    *("lrange", "smembers", "srandmember", "hget", "hmget", "hgetall", "hkeys", "hvals", "hrandfield", "zrandmember"),
    *("zrange", "zrangebyscore", "zrangebylex", "zrevrange", "zrevrangebyscore", "zrevrangebylex"),
}
_REMOVALS = {"ltrim", "lrem", "srem", "hdel", "zrem", "zremrangebyscore", "zremrangebyrank", "zremrangebylex"}
_DELETES = {"del", "unlink"}
PARTS_OF_POPS = _POPS | _READS | _REMOVALS | _DELETES


def note_pop(view: View, name: str, arguments: Words, reply: Reply) -> None:
    """Note in the view whether a command of PARTS_OF_POPS has begun or completed a pop."""
    has_found_nothing = reply is NULL_ARRAY or (not reply and reply != b"")
    if has_found_nothing:
        return
    keys = arguments if name in _DELETES else arguments[:1]
    if name in _READS:
        view.containers_read.update(keys)
    elif name in _POPS or not view.containers_read.isdisjoint(keys):
        view.popping_sessions = {**view.popping_sessions, view.session.number: view.session}
