"""Every node restarted, one after the other."""

from collections.abc import Iterator

from madkv.local.restart import restart_all
from madkv.topology import NodeId
from tools.common.transcript import Transcript
from tools.faults.case import Case, run_case
from tools.faults.figures import Calls, Fault
from tools.faults.mischief import Mischief

CALL_SECONDS_MAX = 2.0


class Rolling(Case):
    """Restart every node of a cluster, one after the other, while clients call it. No call may take long."""

    command = "./justw chaos::rolling"
    verdict = "Rolling restart result: {}"
    replicas_min = 3

    def act(self, mischief: Mischief) -> Iterator[None]:
        """Restart them as `cluster::rolling-restart` does."""

        yield

        def restarted(node: NodeId, began_ns: int, ended_ns: int) -> None:
            mischief.faults.append(Fault("restarted", (node,), began_ns, ended_ns, ended_ns))
            mischief.let_them_call()

        mischief.let_them_call()
        restart_all(mischief.cluster, mischief.tell, restarted)

    def judge(self, mischief: Mischief, out: Transcript) -> bool:
        """Judge the slowest call."""
        calls = Calls(mischief.run.history, mischief.faults[0].began_ns, mischief.faults[-1].recovered_ns)
        out.say(f"Meanwhile: {calls}; allowed: {1000 * CALL_SECONDS_MAX:.0f}")
        return calls.longest <= CALL_SECONDS_MAX


if __name__ == "__main__":
    run_case(Rolling)
