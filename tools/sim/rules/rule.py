"""The rules, and the error that names a broken one."""

from enum import Enum


class Rule(Enum):
    """A rule. The numbers are sections of the Raft paper."""

    # Terms and elections.
    DURABLE = "A replica persists what a message promises before it sends it, and then keeps it (Figure 2)"
    NEWER_TERM = "A replica adopts a newer term from a peer, and otherwise raises its term only to campaign (5.1)"
    OLDER_TERM = "A message from an older term changes nothing (5.1)"
    TIMER = "Contact with the leader restarts the election timer, and a refused candidate does not (5.2)"
    ONE_VOTE = "A replica votes for at most one candidate in a term (5.2)"
    UP_TO_DATE = "A replica supports only a candidate whose log is at least as up-to-date as its own (5.4.1)"
    DOUBT = "A replica that may have lost entries supports only a log that the other voters' logs vouch for"
    GRANT = "A replica that has neither voted nor a leader in a term votes for an up-to-date candidate (Figure 2)"
    CAMPAIGN = "A voter, or a learner that blocks an election, campaigns only after PreVotes or an offer (diss. 9.6)"
    ELECTED = "Only a replica with the votes of a majority leads a term (5.2)"
    TRANSFER = (
        "A leader offers its leadership only to a voter that has its whole log, or all committed entries if the leader "
        "has no vote (dissertation 3.10)"
    )
    UNDISTURBED = "A replica that returns does not depose a healthy leader (dissertation 9.6)"
    CHECK_QUORUM = "A leader that hears from no majority steps down (dissertation 6.2)"
    # Replication.
    LOG_MATCHING = "Log Matching: logs that agree on an entry's index and term are identical up to it (5.3)"
    REFUSAL = "A follower refuses entries only if its log lacks the one before them (Figure 2)"
    CONFLICT = "A follower removes entries only if they conflict with the leader's (5.3)"
    ACKNOWLEDGEMENT = "A follower acknowledges only entries that it shares with the leader of that term (5.3)"
    MATCH_INDEX = "A leader relies only on acknowledgements that it has received in its term (5.3)"
    COMMIT = "An entry commits only when a leader knows that a majority has stored one of its own term (5.4.2)"
    SNAPSHOT = "A snapshot covers only committed entries, and has the configuration as of its last one (7)"
    # Membership.
    LATEST_CONFIGURATION = "A replica uses the last configuration in its log (6)"
    ONE_CHANGE = "A membership change waits until the last one and an entry of the leader's term are committed (6)"
    OVERLAP = "All majorities of two consecutive configurations overlap (6)"
    REMOVED_LEADER = "A leader steps down once its own removal is committed (6)"
    # Clients and the state machine.
    FRESH_READ = "A read reflects every entry that was committed before it began (8)"
    CONFIRMED_READ = "A read waits until a majority has confirmed a leader, after the read began (8)"
    REFUSED_WRITE = "A write that is refused as not executed is not in the log (8)"
    ONE_ANSWER = "A running replica answers each request exactly once, and then keeps nothing of it"
    RESTORED_STATE = "A restart or a snapshot restores exactly the state that was saved (7)"
    WATCH_HISTORY = "A replica that accepts a watch's position has every change after it"
    MIGRATION = "A leader raises the fencing tokens and then the format level, before it appends any other operation"
    HASH_ORDER = "The same log gives the same outcomes and tables in every process (2)"


class RuleViolation(AssertionError):
    """A replica has broken a rule. The message is the evidence."""

    def __init__(self, rule: Rule, evidence: str) -> None:
        super().__init__(evidence)
        self.rule = rule
