"""Checks Raft's rules for elections, replication, membership and reads, from what the replicas send and receive."""

from collections import defaultdict
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple, NoReturn

import attrs

from madkv.raft.configuration import Configuration, Member
from madkv.raft.core import RaftCore, Role
from madkv.raft.messages import (
    Append,
    AppendRefusal,
    AppendReply,
    Entry,
    EntryKind,
    HardState,
    Heartbeat,
    HeartbeatReply,
    Message,
    PreVote,
    PreVoteReply,
    SnapshotChunk,
    TimeoutNow,
    Vote,
    VoteReply,
)
from tools.sim.rules.disks import Durable, is_on_disk, missing_on_disk
from tools.sim.rules.doubts import Witnesses
from tools.sim.rules.prefixes import Prefix, is_majority, majorities_overlap, names
from tools.sim.rules.rule import Rule, RuleViolation

_FROM_LEADER = {Append, Heartbeat, SnapshotChunk}
_PROVES_TERM = {*_FROM_LEADER, AppendReply, AppendRefusal, HeartbeatReply, VoteReply}
"""A replica may ignore the newer term of other messages, such as a disruptive candidate's."""


@attrs.define(eq=False)
class _Term:
    """What the leader of one term has written, and what it has been told."""

    leader: Member
    log: Prefix
    configurations: list[tuple[int, Configuration]]
    """Each one that it has used, after the number of reads that had begun when it took effect."""
    commit_index: int = 0
    """The highest index that it has committed."""
    acknowledged: defaultdict[Member, int] = attrs.Factory(lambda: defaultdict(int))
    round_starts: dict[int, int] = attrs.Factory(dict)
    """For each heartbeat round, the number of reads that had begun when it was first sent."""
    confirmed: defaultdict[Member, int] = attrs.Factory(lambda: defaultdict(int))
    """For each peer, the latest of those numbers that it has answered."""

    def has_confirmed(self, read: int) -> bool:
        """Return whether a majority has answered a heartbeat that was sent after this read began."""
        members = [self.leader, *(peer for peer, reads in self.confirmed.items() if reads >= read)]
        for reads_before, configuration in reversed(self.configurations):
            if is_majority(members, configuration):
                return True
            if reads_before < read:
                break
        return False


@attrs.define(eq=False)
class _Record:
    """What is known about one member. It outlives the member's processes."""

    disk: Durable
    empty_log: Prefix
    term: int = 0
    commit_index: int = 0
    newest_term_heard: int = 0
    promised: HardState = attrs.Factory(HardState)
    """The newest term in which it has sent anything, and the vote that it has announced there."""
    acknowledged: tuple[int, int] = (0, 0)
    """The index and term of the last entry that it has acknowledged in that term."""
    eligible: set[tuple[Member, int]] = attrs.Factory(set)
    """The candidates whose logs were up-to-date when they asked, with the terms of their elections."""
    witnesses: Witnesses | None = None
    """Set from a start with a torn front file until it accepts an Append or leads, even if it restarts meanwhile."""
    unvouched: set[tuple[Member, int]] = attrs.Factory(set)
    """Those of `eligible` for which the witnesses have never vouched."""
    blocks_election: bool = False
    """Whether an older log has asked for its PreVote since it last had a leader."""
    mismatches: set[tuple[int, int]] = attrs.Factory(set)
    """The terms of leaders, each with an index at which it has found that it lacks that leader's entry."""
    offered_terms: set[int] = attrs.Factory(set)
    pre_votes: defaultdict[int, set[Member]] = attrs.Factory(lambda: defaultdict(set))
    votes: defaultdict[int, set[Member]] = attrs.Factory(lambda: defaultdict(set))
    """The support that it has received, by the term of the election."""


class ReadStart(NamedTuple):
    """The moment at which a read began."""

    number: int
    term: int
    commit_index: int


class Referee:
    """Watches the cores of one group. Raises RuleViolation as soon as one breaks a rule.

    The driver calls `started` for each new core, `sent` for each message that leaves, and `check` after each step.
    """

    def __init__(self, group: str = "") -> None:
        """`group` is the name for messages, if there are several."""
        self._where = f"in {group}, " if group else ""
        self.commit_index = 0
        """The highest index that any leader has committed."""
        self._prefixes: dict[tuple[int, int], Prefix] = {}  # by the index and term of the last entry
        self._terms: dict[int, _Term] = {}
        self._records: dict[Member, _Record] = {}
        self._reads = 0
        self._on_send: dict[type[Message], Callable[[RaftCore, _Record, Any], None]] = {
            PreVote: self._sent_request,
            Vote: self._sent_request,
            PreVoteReply: self._sent_support,
            VoteReply: self._sent_support,
            Append: self._sent_append,
            AppendReply: self._sent_acknowledgement,
            AppendRefusal: self._sent_refusal,
            Heartbeat: self._sent_heartbeat,
            SnapshotChunk: self._sent_chunk,
            TimeoutNow: self._sent_offer,
        }

    def started(self, core: RaftCore, disk: Durable) -> None:
        """Instrument a core that has just been created from this disk."""
        record = self._records.setdefault(core.member, _Record(disk, Prefix.empty(core.configurations[0][1])))
        record.disk, record.term, record.commit_index = disk, core.term, core.commit_index
        if disk.doubts_log:  # It may have lost entries, through no fault of its own.
            record.acknowledged = 0, 0
        if disk.doubts_log or record.witnesses is not None:
            record.witnesses = Witnesses()
        # A sole voter can commit and flush an entry in the very step in which its process ends.
        self.commit_index = max(self.commit_index, core.commit_index)
        core.step = partial(self._step, core, record, core.step)  # type: ignore[method-assign]
        core.log.append = partial(self._append, core, record, core.log.append)  # type: ignore[method-assign]
        self.check(core)

    def _fail(self, rule: Rule, core: RaftCore, what: str) -> NoReturn:
        raise RuleViolation(rule, f"{self._where}r{core.member.replica} {what}")

    def _log_of(self, core: RaftCore) -> Prefix:
        """Return what a replica's log should contain, given its last entry."""
        log = core.log
        if not log.last_index:
            return self._records[core.member].empty_log
        prefix = self._prefixes.get((log.last_index, log.last_term))
        if prefix is None:
            self._fail(
                Rule.LOG_MATCHING, core, f"has entry {log.last_index} of term {log.last_term}, which no leader wrote"
            )
        return prefix

    def entries_of(self, term: int, after: int) -> list[Entry]:
        """Return the entries after this index that the leader of a term has appended."""
        last_index = self._terms[term].log.last.index
        prefixes = (self._prefixes.get((index, term)) for index in range(after + 1, last_index + 1))
        return [prefix.last for prefix in prefixes if prefix is not None]

    # --- The state after a step ---------------------------------------------------------------------------------------

    def check(self, core: RaftCore) -> None:
        """Check a replica whose term, role, log, commit index or disk may have changed."""
        record, log = self._records[core.member], self._log_of(core)
        if core.term != record.term:
            self._check_new_term(core, record, log)
        if core.commit_index != record.commit_index:
            self._check_commit(core, record)
        if core.configuration != log.configuration:
            used, wanted = names(core.configuration.voters), names(log.configuration.voters)
            what = f"uses the voters {used}, but the configuration in entry {log.configuration_index} has {wanted}"
            self._fail(
                Rule.LATEST_CONFIGURATION, core, what if used != wanted else "uses other members than its log says"
            )
        if core.leader is not None:
            record.blocks_election = False
        if core.role is Role.LEADER:
            self._check_leader(core, log)
        self._check_promises(core, record)

    def _check_new_term(self, core: RaftCore, record: _Record, log: Prefix) -> None:
        before, record.term = record.term, core.term
        if core.term <= record.newest_term_heard:
            return
        if core.hard_state != (before + 1, core.member):
            self._fail(
                Rule.NEWER_TERM, core, f"moves from term {before} to term {core.term}, which no peer has reported"
            )
        may_be_voter = core.member in log.configuration.voters or log.configuration_index > core.commit_index
        if not may_be_voter and not (record.blocks_election and core.member in log.configuration.learners):
            self._fail(Rule.CAMPAIGN, core, f"campaigns in term {core.term}, although it knows that it is no voter")
        if not self._is_vouched_for(core, record, log.last.term, log.last.index):
            self._fail(Rule.DOUBT, core, f"campaigns in term {core.term}, although a voter may have a longer log")
        support = record.pre_votes[core.term] | {core.member}
        if before not in record.offered_terms and not is_majority(support, log.configuration):
            self._fail(Rule.CAMPAIGN, core, f"campaigns in term {core.term} with the PreVotes of {names(support)}")

    def _is_vouched_for(self, core: RaftCore, record: _Record, last_term: int, last_index: int) -> bool:
        if record.witnesses is None:
            return True
        return record.witnesses.vouch_for((last_term, last_index), core, self._log_of(core).configuration)

    def _check_commit(self, core: RaftCore, record: _Record) -> None:
        index = record.commit_index = core.commit_index
        term = self._terms.get(core.term)
        if term is None or term.leader != core.member or index <= min(record.disk.snapshot_index, self.commit_index):
            if index > self.commit_index:
                self._fail(Rule.COMMIT, core, f"commits entry {index}, which no leader has committed")
            return
        if term.log.term_of(index) != core.term:
            self._fail(Rule.COMMIT, core, f"commits entry {index} of an older term, as the leader of term {core.term}")
        holders = [peer for peer, acknowledged in term.acknowledged.items() if acknowledged >= index]
        if is_on_disk(record.disk, index, core.term):
            holders.append(core.member)
        if not is_majority(holders, term.log.configuration):
            voters = names(term.log.configuration.voters)
            self._fail(
                Rule.COMMIT, core, f"commits entry {index}, which it knows on {names(holders)}, of the voters {voters}"
            )
        term.commit_index = index
        self.commit_index = max(self.commit_index, index)

    def _check_leader(self, core: RaftCore, log: Prefix) -> None:
        term = self._term_led_by(core, core.term)
        is_removed = core.member not in log.configuration.voters and log.configuration_index <= core.commit_index
        if is_removed and log.term_of(core.commit_index) == core.term:
            self._fail(
                Rule.REMOVED_LEADER, core, f"still leads, although entry {log.configuration_index} has removed it"
            )
        for peer, progress in core.progress.items():
            if progress.match_index > term.acknowledged[peer]:
                what = f"counts on entry {progress.match_index} at r{peer.replica}"
                self._fail(Rule.MATCH_INDEX, core, f"{what}, which has acknowledged only {term.acknowledged[peer]}")

    def _check_promises(self, core: RaftCore, record: _Record) -> None:
        saved, promised = record.disk.hard_state, record.promised
        if saved.term > promised.term:
            return
        if saved.term < promised.term or promised.voted_for not in (None, saved.voted_for):
            self._fail(Rule.DURABLE, core, f"has lost the term or the vote that it announced in term {promised.term}")
        # A newer leader's snapshot can replace the log before the newer term reaches the disk.
        if record.newest_term_heard <= promised.term and not is_on_disk(record.disk, *record.acknowledged):
            self._fail(Rule.DURABLE, core, f"has lost entry {record.acknowledged[0]}, which it has acknowledged")

    def _term_led_by(self, core: RaftCore, number: int) -> _Term:
        """Return the record of a term in which a replica acts as the leader. The first time, check its election."""
        term = self._terms.get(number)
        if term is None:
            record, log = self._records[core.member], self._log_of(core)
            voters = record.votes[number] - {core.member}
            if record.disk.hard_state == (number, core.member):
                voters.add(core.member)
            if not is_majority(voters, log.configuration):
                what = f"leads term {number} with the votes of {names(voters)}"
                self._fail(Rule.ELECTED, core, f"{what}, of the voters {names(log.configuration.voters)}")
            record.commit_index = core.commit_index
            record.witnesses = None
            term = self._terms[number] = _Term(core.member, log, [(self._reads, log.configuration)])
        if term.leader != core.member:
            self._fail(Rule.ELECTED, core, f"acts as the leader of term {number}, which r{term.leader.replica} leads")
        return term

    # --- New entries --------------------------------------------------------------------------------------------------

    def _append(self, core: RaftCore, record: _Record, append: Callable[[Entry], None], entry: Entry) -> None:
        log = self._log_of(core)
        if core.role is Role.LEADER:
            term = self._term_led_by(core, core.term)
            if (entry.index, entry.term) in self._prefixes:
                self._fail(
                    Rule.LOG_MATCHING, core, f"appends entry {entry.index} for the second time in term {entry.term}"
                )
            longer = self._prefixes[entry.index, entry.term] = log.followed_by(entry)
            if entry.kind is EntryKind.CONFIGURATION:
                self._check_change(core, record, log, longer.configuration)
                term.configurations.append((self._reads, longer.configuration))
            term.log = longer
        else:
            known = self._prefixes.get((entry.index, entry.term))
            if known is None or known.last != entry or known.term_of(log.last.index) != log.last.term:
                what = f"appends entry {entry.index} of term {entry.term} after one of term {log.last.term}"
                self._fail(Rule.LOG_MATCHING, core, f"{what}, unlike the leader that wrote it")
        append(entry)

    def _check_change(self, core: RaftCore, record: _Record, log: Prefix, configuration: Configuration) -> None:
        if core.commit_index != record.commit_index:
            self._check_commit(core, record)  # The old configuration must justify it.
        what = f"changes the members in entry {log.last.index + 1}"
        if log.term_of(core.commit_index) != core.term:
            self._fail(Rule.ONE_CHANGE, core, f"{what}, before it has committed an entry of term {core.term}")
        if log.configuration_index > core.commit_index:
            self._fail(
                Rule.ONE_CHANGE, core, f"{what}, before it has committed the change in {log.configuration_index}"
            )
        is_joint_twice = log.configuration.is_joint and configuration.is_joint
        if is_joint_twice or not majorities_overlap(log.configuration, configuration):
            self._fail(
                Rule.OVERLAP, core, f"{what}, from {names(log.configuration.voters)} to {names(configuration.voters)}"
            )

    # --- Messages that arrive -----------------------------------------------------------------------------------------

    def _step(self, core: RaftCore, record: _Record, step: Callable[[Message], bool], message: Message) -> bool:
        kind = type(message)
        if message.to != core.member:
            return step(message)
        if core.term != record.term:
            self.check(core)  # The driver has let it tick in the same step.
        if message.term < core.term and kind is not PreVoteReply:
            before = _state_of(core)
            wakes = step(message)
            if _state_of(core) != before:
                self._fail(
                    Rule.OLDER_TERM, core, f"acts on {kind.__name__} of term {message.term}, in term {core.term}"
                )
            return wakes
        self._note(core, record, message)
        log = core.log
        last_index, last_term, elapsed, led = log.last_index, log.last_term, core.elapsed, core.role is Role.LEADER
        wakes = step(message)
        if core.term < message.term and kind in _PROVES_TERM:
            self._fail(Rule.NEWER_TERM, core, f"stays in term {core.term} after {kind.__name__} of term {message.term}")
        if kind in _FROM_LEADER and (core.elapsed or core.role is not Role.FOLLOWER):
            self._fail(
                Rule.TIMER, core, f"goes on as before, although the leader of term {message.term} has contacted it"
            )
        if kind in (Vote, PreVote) and core.elapsed < elapsed and not led and core.hard_state.voted_for is None:
            self._fail(Rule.TIMER, core, f"restarts its timer for r{message.sender.replica}, without voting for it")
        trusts_log = not core.lost_index and core.doubt is None
        is_free = core.hard_state == (message.term, None) and core.leader is None and trusts_log
        if isinstance(message, Vote) and is_free and (message.last_term, message.last_index) >= (last_term, last_index):
            self._fail(Rule.GRANT, core, f"refuses its vote to r{message.sender.replica} in term {message.term}")
        if isinstance(message, Append) and last_index >= log.first_index and log.term_of(last_index) != last_term:
            old = self._prefixes[last_index, last_term]
            if all(old.term_of(entry.index) in (entry.term, None) for entry in message.entries):
                self._fail(
                    Rule.CONFLICT, core, f"removes entry {last_index}, although no entry of the message conflicts"
                )
        return wakes

    def _note(self, core: RaftCore, record: _Record, message: Message) -> None:
        """Record what a message entitles its receiver to do."""
        if message.sender != core.member:
            record.newest_term_heard = max(record.newest_term_heard, message.term)
        if record.witnesses is not None:
            record.witnesses.note(message)
        if isinstance(message, AppendReply | HeartbeatReply):
            term = self._terms.get(message.term)
            if term is None or term.leader != core.member:
                return
            peer = message.sender
            if isinstance(message, AppendReply):
                term.acknowledged[peer] = max(term.acknowledged[peer], message.match_index)
            else:
                term.confirmed[peer] = max(term.confirmed[peer], term.round_starts.get(message.round, 0))
        elif isinstance(message, Heartbeat):  # It may make a follower ask for the end of its log to be compared.
            record.mismatches.add((message.term, core.log.last_index + 1))
        elif isinstance(message, Append):
            if self._log_of(core).term_of(message.previous_index) != message.previous_term:
                record.mismatches.add((message.term, message.previous_index))
            else:
                record.witnesses = None
        elif isinstance(message, Vote | PreVote):
            if (message.last_term, message.last_index) >= (core.log.last_term, core.log.last_index):
                election = message.campaign_term if isinstance(message, PreVote) else message.term
                candidacy = message.sender, election
                if self._is_vouched_for(core, record, message.last_term, message.last_index):
                    record.unvouched.discard(candidacy)
                elif candidacy not in record.eligible:
                    record.unvouched.add(candidacy)
                record.eligible.add(candidacy)
            elif isinstance(message, PreVote):
                record.blocks_election = True
        elif isinstance(message, VoteReply) and message.granted:
            record.votes[message.term].add(message.sender)
        elif isinstance(message, PreVoteReply) and message.granted:
            record.pre_votes[message.campaign_term].add(message.sender)
        elif isinstance(message, TimeoutNow):
            record.offered_terms.add(message.term)

    # --- Messages that leave ------------------------------------------------------------------------------------------

    def sent(self, core: RaftCore, message: Message) -> None:
        """Check a message that leaves its sender."""
        check = self._on_send.get(type(message))
        if check is None:
            return  # It promises nothing.
        record = self._records[core.member]
        if missing := missing_on_disk(record.disk, core, message):
            self._fail(Rule.DURABLE, core, f"sends {type(message).__name__} in term {message.term}, but {missing}")
        if message.term > record.promised.term:
            record.promised, record.acknowledged = HardState(message.term), (0, 0)
        if core.commit_index != record.commit_index:
            self._check_commit(core, record)
        check(core, record, message)

    def _sent_request(self, core: RaftCore, record: _Record, message: Vote | PreVote) -> None:
        if isinstance(message, Vote):
            self._voted(core, record, message.term, core.member)
            last = message.last_index, message.last_term
            is_current = core.role is Role.CANDIDATE and core.term == message.term
            if is_current and last != (core.log.last_index, core.log.last_term):
                self._fail(Rule.UP_TO_DATE, core, f"claims that its log ends with entry {last[0]} of term {last[1]}")

    def _sent_support(self, core: RaftCore, record: _Record, message: VoteReply | PreVoteReply) -> None:
        if not message.granted:
            return
        election = message.campaign_term if isinstance(message, PreVoteReply) else message.term
        if (message.to, election) not in record.eligible:
            self._fail(
                Rule.UP_TO_DATE, core, f"supports r{message.to.replica} in term {election}, despite its own newer log"
            )
        if (message.to, election) in record.unvouched:
            what = f"supports r{message.to.replica} in term {election}, although a voter may have a longer log"
            self._fail(Rule.DOUBT, core, what)
        if isinstance(message, VoteReply):
            self._voted(core, record, message.term, message.to)

    def _voted(self, core: RaftCore, record: _Record, term: int, candidate: Member) -> None:
        if term == record.promised.term:
            if (earlier := record.promised.voted_for) is not None and earlier != candidate:
                self._fail(Rule.ONE_VOTE, core, f"votes for both {names((earlier, candidate))} in term {term}")
            record.promised = HardState(term, candidate)

    def _sent_append(self, core: RaftCore, record: _Record, message: Append) -> None:
        term, previous = self._term_led_by(core, message.term), message.previous_index
        if term.log.term_of(previous) != message.previous_term:
            self._fail(Rule.LOG_MATCHING, core, f"claims that its entry {previous} is of term {message.previous_term}")
        if message.commit_index > self.commit_index:
            self._fail(Rule.COMMIT, core, f"announces that entry {message.commit_index} is committed")

    def _sent_acknowledgement(self, core: RaftCore, record: _Record, message: AppendReply) -> None:
        term, index = self._terms.get(message.term), message.match_index
        wanted = None if term is None or term.leader != message.to else term.log.term_of(index)
        is_current = record.disk.hard_state.term == message.term
        if wanted is None or (is_current and not is_on_disk(record.disk, index, wanted)):
            what = f"acknowledges entry {index} to r{message.to.replica} in term {message.term}"
            self._fail(Rule.ACKNOWLEDGEMENT, core, f"{what}, but has not stored that leader's entry")
        if is_current:
            record.acknowledged = max(record.acknowledged, (index, wanted))

    def _sent_refusal(self, core: RaftCore, record: _Record, message: AppendRefusal) -> None:
        if (message.term, message.previous_index) not in record.mismatches:
            self._fail(Rule.REFUSAL, core, f"refuses what follows entry {message.previous_index}, although it has that")

    def _sent_heartbeat(self, core: RaftCore, record: _Record, message: Heartbeat) -> None:
        term = self._term_led_by(core, message.term)
        term.round_starts.setdefault(message.round, self._reads)
        if message.commit_index > min(self.commit_index, term.acknowledged[message.to]):
            what = f"tells r{message.to.replica} to commit entry {message.commit_index}"
            self._fail(Rule.MATCH_INDEX, core, f"{what}, before that is committed and acknowledged")

    def _sent_chunk(self, core: RaftCore, record: _Record, message: SnapshotChunk) -> None:
        term, index = self._term_led_by(core, message.term), message.last_index
        if index > self.commit_index or term.log.term_of(index) != message.last_term:
            self._fail(Rule.SNAPSHOT, core, f"sends a snapshot up to entry {index} of term {message.last_term}")
        if index and message.configuration != self._prefixes[index, message.last_term].configuration:
            self._fail(Rule.SNAPSHOT, core, f"sends a snapshot up to entry {index} with the members of another time")

    def _sent_offer(self, core: RaftCore, record: _Record, message: TimeoutNow) -> None:
        term, to = self._term_led_by(core, message.term), message.to
        voters = term.log.configuration.voters
        has_resigned = core.member not in voters and term.commit_index >= max(1, term.log.configuration_index)
        needed = term.commit_index if has_resigned else term.log.last.index
        if to not in voters or term.acknowledged[to] < needed:
            what = f"offers term {message.term} to r{to.replica}, which has acknowledged {term.acknowledged[to]}"
            self._fail(Rule.TRANSFER, core, f"{what} of {needed} entries, or is no voter")

    # --- Reads --------------------------------------------------------------------------------------------------------

    def read_begun(self, core: RaftCore) -> ReadStart:
        """Note that a replica has been asked for a linearizable read."""
        self._reads += 1
        return ReadStart(self._reads, core.term, self.commit_index)

    def read_served(self, core: RaftCore, start: ReadStart, index: int) -> None:
        """Check a read that is answered with the state as of `index`."""
        if index < start.commit_index:
            what = f"serves a read without entry {start.commit_index}, which was committed before the read began"
            self._fail(Rule.FRESH_READ, core, f"{what}; its state is as of entry {index}")
        terms = (self._terms.get(number) for number in range(start.term, core.term + 1))
        if not any(term is not None and term.has_confirmed(start.number) for term in terms):
            self._fail(
                Rule.CONFIRMED_READ, core, f"serves a read in term {core.term}, without a majority's confirmation"
            )


def _state_of(core: RaftCore) -> tuple[Any, ...]:
    log, progress = core.log, [(each.match_index, each.next_index, each.acked_round) for each in core.progress.values()]
    return core.hard_state, core.role, core.leader, core.elapsed, core.commit_index, log.last_index, progress
