"""Format levels above the floor: how an operator raises a group to one, and what is refused until then.

A member may be downgraded between the leader's check and the entry. It then rejects that entry and all later ones on
arrival, and is stuck until it is upgraded. Its disk remains unchanged.
"""

from collections.abc import Callable
from typing import Any

from twisted.internet.defer import Deferred, DeferredList

from madkv.errors import Busy, MadKVError, Rejected
from madkv.levels import FLOOR, LATEST
from madkv.replica.interfaces import FSM
from madkv.replica.proposals import result_of
from madkv.replica.replica import Replica
from madkv.state.operations import RaiseLevel


def refusal(replica: Replica[FSM], level: int, what: str) -> MadKVError | None:
    """Return the error for a request that needs a format level, or None if the group has it."""
    if level <= max(FLOOR, replica.state_machine.level):
        return None
    if not replica.is_up_to_date:  # The entry that raised the level may not be applied yet.
        return Busy("the leader is starting")
    return Rejected(f"{what} needs format level {level}: upgrade all nodes, and run `madkv finish-upgrade`")


async def raise_level(replica: Replica[FSM], group: str, known: Callable[[int], Deferred[int]], level: int) -> None:
    """As the leader, raise the group to `level` if all members support that. `known` asks a member, by its number.

    Raises Rejected, naming the members that are unreachable or too old; or NotLeader, Busy or Interrupted.
    """
    if level > LATEST:
        raise Rejected(f"this version of MadKV knows format levels up to {LATEST}, not {level}")
    while replica.state_machine.level < level:
        if not replica.leads:
            raise replica.not_leader()
        members = replica.core.configuration.members
        others = sorted({member.replica for member in members} - {replica.core.member.replica})
        answers: Any = await DeferredList([known(number) for number in others], consumeErrors=True)
        blockers = []
        for number, (has_answered, answer) in zip(others, answers, strict=True):
            if not has_answered:
                answer.trap(MadKVError)
                blockers.append(f"{group}.{number} does not answer: {answer.getErrorMessage()}")
            elif answer < level:
                blockers.append(f"{group}.{number} runs an older version of MadKV: upgrade it")
        if blockers:
            raise Rejected("; ".join(blockers))
        if members == replica.core.configuration.members:
            await result_of(replica.propose, RaiseLevel(level))
