"""Plans membership changes: from the current configuration to the desired one, one safe step at a time.

A replica that has lost its disk is a new member (`configuration.Member`). The old member is removed first, so that the
group stops counting on the lost disk as early as possible. The new member joins as a learner and is promoted once it
has caught up, since promoting it earlier could only delay commits (dissertation, section 4.2.1).

A group grows by two voters, and only once both have caught up. An even number of voters tolerates no more failures than
the odd number below it, yet needs one more acknowledgement per write. A group of two voters even becomes unavailable if
either one fails. With joint consensus (format level 5), the voters therefore change from one odd set to the next in a
single transition. Without it they change one at a time, through an even number.
"""

from collections.abc import Callable, Collection

from madkv.raft.configuration import Configuration, Member


def is_standby(member: Member, configuration: Configuration, wanted: Configuration) -> bool:
    """Return whether a group is complete without a member's vote.

    That includes a learner that is to be promoted together with another one, which may be dead.
    """
    voters = configuration.voters
    is_growing = voters < wanted.voters and len(voters) % 2 == 1
    return member in wanted.learners or (is_growing and member in configuration.learners)


def next_step(
    configuration: Configuration,
    wanted: Configuration,
    has_caught_up: Callable[[Member], bool],
    left: Collection[int] = (),
    *,
    joint: bool = False,
) -> Configuration | None:
    """Return the next configuration to propose, or None if there is nothing to do yet.

    `wanted` lists the disks that the group should use. A replica that it does not mention keeps its current member,
    unless its machine has `left`. `joint` allows joint configurations.
    """
    if configuration.is_joint:
        return None  # The leader completes a joint configuration automatically.
    voters, learners = configuration.voters, configuration.learners
    numbers = {*left, *(member.replica for member in wanted.members)}
    # These voters leave through a joint transition: unlike a lost disk, they may still contribute to a quorum.
    outgoing = {voter for voter in voters if joint and (voter.replica in left or voter in wanted.learners)}
    for gone in sorted(learners):
        if gone.replica in numbers and gone not in wanted.members:
            return Configuration(voters, learners - {gone})
    for gone in sorted(voters - outgoing):
        if gone.replica in numbers and gone not in wanted.members and len(voters) > 1:
            return Configuration(voters - {gone}, learners)
    # Demote only after the removals: a departing member may be dead, and the others form a quorum only as long as they
    # all remain voters.
    for standby in sorted((voters & wanted.learners) - outgoing):
        if len(voters) > 1:
            return Configuration(voters - {standby}, learners | {standby})
    kept = {voter.replica for voter in voters}  # the old member may be the sole voter, whose log is the only copy
    for new in sorted(wanted.members - learners):
        if new.replica not in kept:
            return Configuration(voters, learners | {new})
    ready = [new for new in sorted(wanted.voters & learners) if new.replica not in kept and has_caught_up(new)]
    if joint:
        target = (voters - outgoing).union(ready)
        return configuration.enter_joint(target) if target != voters and len(target) % 2 else None
    if len(ready) > 1 or (ready and len(voters) % 2 == 0):
        return Configuration(voters | {ready[0]}, learners - {ready[0]})
    return None
