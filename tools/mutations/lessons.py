"""What each required mistake does wrong, where the Raft paper has the rule, and which simulation shows it."""

import attrs

from tools.scenes import followers, joining, leases, levels, raft, server, storage
from tools.scenes.sandbox import SandboxScript
from tools.scenes.scene import Script

VOTES = "5.2, and persistent state in Figure 2"
DISK = "persistent state in Figure 2"
APPEND = "AppendEntries in Figure 2"
READS = "8, reads; dissertation 6.4"
SESSIONS = "8, serial numbers; dissertation 6.3"
LEVELS = "none: format levels, with which versions of MadKV agree on what they write, are its own"

SANDBOX_SCRIPTS = (*storage.SCRIPTS, *server.SCRIPTS, *joining.SCRIPTS)
"""Plays of which each is no simulation."""
SLOW = "none: the paper expects that a disk is much faster than an election"
LEASES = "none: leases, locks and transactions are MadKV's own"
MEMBERS = "dissertation 4"
WATCHES = "none: watches are MadKV's own"


@attrs.frozen
class Lesson:
    """One mistake. `section` is of the extended Raft paper; `shown_by` is a scene."""

    text: str
    section: str
    shown_by: Script | SandboxScript


LESSONS = {
    "raft: old-term entry committed by counting": Lesson(
        "A leader commits an entry of an earlier term because a majority has it. A later leader may still replace it.",
        "5.4.2, Figure 8",
        raft.figure_8,
    ),
    "raft: scan for commit stopped at an old-term entry": Lesson(
        "A leader stops at entries of earlier terms, so that it never commits anything after them.",
        "5.4.2",
        raft.busy_leader_is_read,
    ),
    "raft: vote not persisted": Lesson(
        "A replica keeps its vote in memory only. After a power cut it can vote for another candidate in that term.",
        VOTES,
        raft.voter_loses_power,
    ),
    "raft: vote not persisted (unless the term changed)": Lesson(
        "A replica saves a vote only together with a new term. A vote that it gives later is lost in a power cut.",
        VOTES,
        raft.voter_in_the_term_loses_power,
    ),
    "raft: term not persisted": Lesson(
        "A replica keeps its term in memory only. After a power cut it is back in a term that is over.",
        DISK,
        raft.voter_loses_power,
    ),
    "raft: vote reply before persist": Lesson(
        "A replica answers a candidate before its vote is on disk. If it loses power now, it can vote again.",
        VOTES,
        raft.slow_voter_loses_power,
    ),
    "raft: follower acks before its fsync": Lesson(
        "A follower acknowledges entries before they are on its disk. The leader counts on copies that can be lost.",
        DISK,
        raft.slow_follower_loses_power,
    ),
    "raft: follower acks with the write under way": Lesson(
        "A follower acknowledges entries while its disk is still writing them.", DISK, raft.slow_follower_loses_power
    ),
    "raft: leader counts itself before its fsync": Lesson(
        "A leader counts its own copy of an entry before that is on its disk.",
        "dissertation 10.2.1",
        raft.slow_leader_loses_power,
    ),
    "raft: leader of one counts itself before its fsync": Lesson(
        "The only replica of a group commits entries before they are on its disk.",
        "dissertation 10.2.1",
        raft.only_replica_loses_power,
    ),
    "raft: commit index goes back": Lesson(
        "A leader counts again when a voter has left, and takes back that an entry is committed.",
        "volatile state in Figure 2",
        followers.voter_leaves,
    ),
    "raft: match index goes back": Lesson(
        "A leader believes an old answer that arrives late, and forgets what the follower has on its disk.",
        "volatile state on leaders in Figure 2",
        followers.snapshot_comes_after_the_entries,
    ),
    "raft: follower commits beyond what was confirmed": Lesson(
        "A follower commits up to the end of its own log. Its last entries may be those of a former leader.",
        f"{APPEND}, rule 5 of the receiver",
        followers.former_leader_comes_back,
    ),
    "raft: heartbeat commits beyond the match index": Lesson(
        "A leader tells a follower to commit entries that the follower may not have yet.",
        f"{APPEND}, rule 5 of the receiver",
        raft.deposed_leader_is_written_to,
    ),
    "raft: truncation without conflict": Lesson(
        "A follower removes its entries although they are the leader's, and with them some that it has acknowledged.",
        f"{APPEND}, rule 3 of the receiver",
        followers.message_comes_twice,
    ),
    "raft: truncation of what follows an Append": Lesson(
        "A follower cuts its log after the last entry of each message. A late, shorter one removes newer entries.",
        f"{APPEND}, rule 3 of the receiver",
        followers.message_comes_twice,
    ),
    "raft: no no-op before ReadIndex (not waited for)": Lesson(
        "A new leader answers reads before it has committed an entry of its term. It may not know the latest writes.",
        READS,
        raft.new_leader_is_read,
    ),
    "raft: no no-op at election": Lesson(
        "A new leader appends no entry of its own, so that it can neither commit what it found nor answer reads.",
        READS,
        raft.new_leader_is_read,
    ),
    "raft: ReadIndex round id reused": Lesson(
        "A leader takes answers to an earlier heartbeat for proof that it leads now, and answers reads.",
        READS,
        raft.deposed_leader_is_read,
    ),
    "raft: pending reads kept over a term change": Lesson(
        "A leader that was deposed and elected again answers reads by what it had committed before.",
        READS,
        raft.deposed_leader_leads_again,
    ),
    "raft: snapshot drops a log suffix it should keep": Lesson(
        "A follower that installs a snapshot removes the entries after it, although it has acknowledged them.",
        "7, rule 6 in Figure 13",
        followers.snapshot_comes_after_the_entries,
    ),
    "raft: persist completion by index without term": Lesson(
        "A replica takes the end of an old write for that of new entries at the same indexes.",
        DISK,
        storage.two_writes_are_under_way,
    ),
    "raft: persist completion by index without term or taken index": Lesson(
        "A replica takes any end of a write for proof that its whole log is on disk up to that index.",
        DISK,
        followers.replaced_entry_reaches_the_disk,
    ),
    "raft: read joined to a round already sent": Lesson(
        "A read counts on answers to a heartbeat that was sent before the read arrived.",
        READS,
        raft.deposed_leader_gets_old_answers,
    ),
    "raft: amnesiac member votes": Lesson(
        "A replica on a blank disk answers for the disk that it has lost, and may vote twice in a term.",
        DISK,
        raft.voter_loses_its_disk,
    ),
    "raft: amnesiac member counts": Lesson(
        "A replica on a blank disk still counts for a majority, although it has forgotten all entries.",
        DISK,
        followers.voter_comes_back_without_its_disk,
    ),
    "raft: PreVote ignores lower terms silently": Lesson(
        "A replica does not tell a candidate of an older term about the newer one, so that the group may be stuck.",
        "dissertation 9.6",
        raft.best_log_is_in_an_older_term,
    ),
    "raft: leader cut off never steps down": Lesson(
        "A leader that reaches no majority goes on, and its clients wait instead of looking for the new leader.",
        "dissertation 6.2",
        raft.leader_reaches_nobody,
    ),
    "raft: votes that took long to save come to nothing": Lesson(
        "A candidate that asks again forgets the votes of its term, which slow disks have yet to save.",
        SLOW,
        raft.disk_of_a_voter_is_slow,
    ),
    "raft: another election while the own vote is being saved": Lesson(
        "A replica begins the next election before its slow disk has saved its vote in this one.",
        SLOW,
        raft.all_disks_are_slow,
    ),
    "raft: another election while the others save their votes": Lesson(
        "A candidate with a slow disk expects that the others save their votes at once.",
        SLOW,
        raft.all_disks_are_slow,
    ),
    "raft: leader gives way to disks that are as slow": Lesson(
        "A leader whose disk is late gives way, although the disks of the others are no quicker.",
        SLOW,
        raft.all_disks_are_slow,
    ),
    "raft: leader takes followers that write for dead ones": Lesson(
        "A leader steps down because its followers do not answer while their disks write.",
        SLOW,
        raft.followers_are_silent_while_they_write,
    ),
    "simulation: read released before apply": Lesson(
        "A leader answers a read before it has applied the entries that the read must see.",
        READS,
        raft.busy_leader_is_read,
    ),
    "simulation: applied index without data": Lesson(
        "A replica saves how far it has applied its log, but not the data. After a power cut it skips those entries.",
        "5.3, and lastApplied in Figure 2",
        followers.follower_needs_a_snapshot,
    ),
    "simulation: sessions missing from a snapshot": Lesson(
        "A snapshot lacks the clients' sessions, so that its receiver does not recognize repeated calls.",
        f"7; {SESSIONS}",
        followers.follower_needs_a_snapshot,
    ),
    "simulation: session check at propose instead of apply": Lesson(
        "A leader looks for repeated calls when they arrive, and misses those that are in the log already.",
        SESSIONS,
        raft.answer_is_lost,
    ),
    "simulation: retry given a new sequence number": Lesson(
        "A client repeats a call under a new number, so that it is executed twice.",
        SESSIONS,
        raft.answer_is_lost,
    ),
    "simulation: unknown session executed": Lesson(
        "A replica executes a call of a session that has expired. It cannot know whether it did so before.",
        SESSIONS,
        raft.copy_comes_after_the_session,
    ),
    "simulation: number below the floor executed": Lesson(
        "A replica executes a late copy of a call that the client had finished.",
        SESSIONS,
        raft.copy_comes_below_the_floor,
    ),
    "simulation: ownership checked only at propose": Lesson(
        "A group writes a key that it has given away, since it looks only when the call arrives.",
        "none: partitions are MadKV's own",
        raft.keys_are_given_away,
    ),
    "simulation: waiter answered by index without term": Lesson(
        "A client is told the outcome of another leader's entry, which took the place of its own.",
        "5.3",
        raft.new_leader_is_cut_off,
    ),
    "simulation: log cut as far as it is applied, not as far as the tables go": Lesson(
        "A replica removes entries from its log before their effects are on disk.",
        "7",
        followers.follower_needs_a_snapshot,
    ),
    "simulation: snapshot index taken from memory": Lesson(
        "A snapshot claims to include entries whose effects it does not have.",
        "7, last included index",
        followers.follower_needs_a_snapshot,
    ),
    "simulation: overlay being committed skipped in reads": Lesson(
        "A read misses writes that are applied and on their way to the disk.",
        "5.3, applying entries",
        followers.snapshot_comes_after_the_entries,
    ),
    "simulation: overlay being committed skipped in scans": Lesson(
        "A scan misses writes that are applied and on their way to the disk.",
        "5.3, applying entries",
        followers.follower_needs_a_snapshot,
    ),
    "simulation: amnesiac member votes": Lesson(
        "A replica comes back on a blank disk under its old identity, and votes as if it remembered.",
        DISK,
        raft.voter_loses_its_disk,
    ),
    "storage: installing empties the log although it holds the snapshot's last entry": Lesson(
        "The store removes entries after a snapshot that the replica has acknowledged.",
        "7, rule 6 in Figure 13",
        followers.snapshot_comes_after_the_entries,
    ),
    "storage: snapshot switched on before log and meta": Lesson(
        "A power cut leaves the data of a new snapshot with the old log.",
        "7",
        storage.power_is_cut,
    ),
    "storage: log switched before the snapshot's pairs": Lesson(
        "A power cut leaves the log after a new snapshot with the old data.",
        "7",
        storage.power_is_cut,
    ),
    "storage: applied index written without its pairs": Lesson(
        "The store saves how far the log is applied, but not the data.",
        "5.3, and lastApplied in Figure 2",
        storage.power_is_cut,
    ),
    "storage: applied index written a commit before its pairs": Lesson(
        "The store saves how far the log is applied one commit before the data.",
        "5.3, and lastApplied in Figure 2",
        storage.power_is_cut,
    ),
    "storage: sessions missing from a snapshot": Lesson(
        "A stored snapshot lacks the clients' sessions.",
        f"7; {SESSIONS}",
        followers.follower_needs_a_snapshot,
    ),
    "storage: log cut beyond the durable applied index": Lesson(
        "The store removes entries whose effects are not on disk.",
        "7",
        followers.follower_needs_a_snapshot,
    ),
    "storage: snapshot's index taken from memory": Lesson(
        "A stored snapshot names another last entry than the one whose effects it has.",
        "7, last included index",
        storage.snapshot_is_opened_during_a_write,
    ),
    "storage: the overlay being committed skipped by Get": Lesson(
        "Get misses writes that are on their way to the disk.",
        "5.3, applying entries",
        followers.snapshot_comes_after_the_entries,
    ),
    "storage: the overlay being committed skipped by Scan": Lesson(
        "Scan misses writes that are on their way to the disk.",
        "5.3, applying entries",
        followers.follower_needs_a_snapshot,
    ),
    "storage: LMDB with sync off": Lesson(
        "The store does not wait for the disk, and a power cut loses commits.", DISK, storage.power_is_cut
    ),
    "storage: LMDB with metasync off": Lesson(
        "The store does not wait until the disk has the pointer to the newest commit.",
        DISK,
        storage.power_is_cut,
    ),
    "simulation: the level raised while a member is old": Lesson(
        "A leader allows a newer format while one replica still runs a version that cannot read it.",
        LEVELS,
        levels.one_replica_is_old,
    ),
    "simulation: a directory keeps its layout when the level is raised": Lesson(
        "An older version can open a directory that has newer data in it.",
        LEVELS,
        levels.replica_is_rolled_back,
    ),
    "simulation: a directory keeps its layout when a newer snapshot is installed": Lesson(
        "An older version can open a directory that has a newer snapshot in it.",
        LEVELS,
        levels.replica_with_a_snapshot_is_rolled_back,
    ),
    "simulation: limits of the newest level applied at level 1": Lesson(
        "Replicas of two versions apply different limits to the same entries.",
        LEVELS,
        levels.session_is_idle_in_a_mixed_group,
    ),
    "storage: layout raised after the commit": Lesson(
        "A power cut leaves newer data in a directory that an older version can open.",
        LEVELS,
        storage.power_is_cut_when_the_level_is_raised,
    ),
    "storage: layout not raised for a newer snapshot": Lesson(
        "An older version can open a directory that has a newer snapshot in it.",
        LEVELS,
        storage.snapshot_of_a_newer_level_is_installed,
    ),
    "simulation: the oldest position of a watch off by one": Lesson(
        "A server takes a position for known although it has forgotten the next change.",
        WATCHES,
        server.changes_are_forgotten,
    ),
    "simulation: a watch starts afresh behind the next change": Lesson(
        "A watch begins at a position after the next change, and never tells that one.",
        WATCHES,
        server.watch_begins,
    ),
    "simulation: a watch tells again what a page has shown": Lesson(
        "A client reads the present pairs, and then tells the changes that they already had in them.",
        WATCHES,
        server.pairs_are_read,
    ),
    "simulation: a replica that is behind the position answers a watch": Lesson(
        "A replica that lacks entries answers a watch that has seen them, and the watch goes back.",
        WATCHES,
        server.server_is_behind,
    ),
    "simulation: a replica that does not lead answers a watch": Lesson(
        "A replica that does not lead answers a watch. It may never hear of any more changes.",
        WATCHES,
        server.server_leads_no_more,
    ),
    "simulation: an answer to a watch ends inside an entry": Lesson(
        "A watch tells some changes of an entry, and goes on after it.",
        WATCHES,
        server.entry_has_two_changes,
    ),
    "simulation: a transaction checked when proposed instead of when applied": Lesson(
        "A leader checks what a transaction has read when it arrives, and not in the order of the log.",
        LEASES,
        leases.transactions_exclude_each_other,
    ),
    "simulation: a later write leaves the old binding": Lesson(
        "A key stays bound to the lease of its former owner, whose end deletes the new value.",
        LEASES,
        leases.key_is_written_again,
    ),
    "simulation: a later transaction leaves the old binding": Lesson(
        "A key that a transaction sets stays bound to the lease of its former owner.",
        LEASES,
        leases.key_is_written_again_in_a_transaction,
    ),
    "simulation: a leader that was stopped ends live leases": Lesson(
        "A leader whose process was stopped ends leases before it has read the renewals that wait.",
        LEASES,
        leases.leader_is_stopped,
    ),
    "simulation: a deposed leader ends live leases": Lesson(
        "A replica that led before ends leases by its own clock, and not by the log.",
        LEASES,
        leases.former_leader_has_leases,
    ),
    "simulation: an election shortens leases": Lesson(
        "A new leader counts time from long ago, so that leases end at once.", LEASES, leases.leader_changes
    ),
    "simulation: an election begins the life of leases again": Lesson(
        "A new leader counts time from the beginning, so that leases do not end.", LEASES, leases.leader_changes
    ),
    "simulation: the counter of tokens goes back after a restart": Lesson(
        "A group gives a token again after a restart, so that it does not fence the former owner of a lock.",
        LEASES,
        leases.group_starts_again,
    ),
    "simulation: a machine that joins votes before it has caught up": Lesson(
        "A new replica gets a vote before it has the log. Writes wait until it has caught up.",
        f"{MEMBERS}.2.1",
        joining.group_gets_two_votes,
    ),
    "simulation: from one vote to three in one entry": Lesson(
        "Two new replicas get their votes at once. They can elect a leader without the one that has decided alone.",
        f"{MEMBERS}.1",
        joining.group_gets_two_votes,
    ),
    "simulation: one number for two machines": Lesson(
        "The second machine that joins gets the number of the first one, and takes its place.",
        MEMBERS,
        joining.machines_join,
    ),
    "simulation: a machine that joins again keeps the id of its lost disk": Lesson(
        "A machine that has lost its disk is taken for the member that it was, and votes as if it remembered.",
        DISK,
        joining.joining_machine_loses_its_disk,
    ),
    "simulation: the last vote is removed": Lesson(
        "The managers let the only machine with a vote leave, so that its groups can decide nothing any more.",
        MEMBERS,
        joining.last_vote_is_to_leave,
    ),
    "simulation: a removed disk votes": Lesson(
        "A machine that was removed joins again on its old disk.",
        MEMBERS,
        joining.removed_machine_returns,
    ),
    "simulation: a vote is given back before a dead machine has left": Lesson(
        "When a dead machine leaves, a live one gives back its vote first, and the others need the dead one.",
        f"{MEMBERS}.1",
        joining.dead_machine_leaves,
    ),
    "simulation: a copy that goes on alone keeps the id of its cluster": Lesson(
        "A copy of a store goes on alone under the id of the store, which may still run elsewhere.",
        MEMBERS,
        joining.copy_goes_on_alone,
    ),
    "simulation: a backup without the highest token": Lesson(
        "A cluster that is restored from a backup gives tokens again.", LEASES, server.backup_is_made
    ),
}
"""By the names of `tools.mutations.REQUIRED`, in its order of lists."""
