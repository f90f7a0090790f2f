"""Mutations of the choice of a successor, and of the refusals of a leader with a wrong sum."""

from tools.mutations.mutation import ByTitle

POLICY, DAMAGE = "raft/succession.py", "replica/damage.py"
MUTATIONS: ByTitle = {
    "a wrong successor, or an answer from stale data": [
        ("a voter that has declined is asked first again", POLICY, [("declined_tick = offer.tick", "pass")]),
        ("offers block writes all the time", POLICY, [(" and is_due(voter)", "")]),
        ("leadership is offered to a damaged replica", POLICY, [("voter in state.damaged_peers or ", "")]),
        ("a full disk takes over", POLICY, [("and reason is Reason.BALANCE", "and False")]),
        ("a leader with a wrong sum serves", DAMAGE, [("= Kind.SUM, Kind.OUTVOTED", "= (Kind.OUTVOTED,)")]),
        ("a silent voter is not waited for", DAMAGE, [("<= SILENT_TICKS_MAX", "<= ELECTION_TICKS")]),
        ("a write in flight gets a stale outcome", "replica/proposals.py", [("self._damage.may_be_stale", "False")]),
        (
            "expiry does not resume after a refusal",
            "server/expirer.py",
            [("takes over.\n            self._wait(POLL_SECONDS)", "takes over.")],
        ),
    ],
}
