"""Measures client latency during a rolling restart."""

from collections.abc import Iterator

from madkv.local.restart import restart_all
from madkv.model.node_id import NodeId
from tools.common.transcript import Transcript
from tools.faults.case import Case, run_case
from tools.faults.figures import Calls, Fault
from tools.faults.nemesis import Nemesis

CALL_SECONDS_MAX = 2.0


class Rolling(Case):
    """Restart every node sequentially under client load. Latency must stay bounded."""

    command = "./justw chaos::rolling"
    verdict = "Rolling restart result: {}"
    replicas_min = 3

    def act(self, nemesis: Nemesis) -> Iterator[None]:
        """Restart the nodes as `cluster::rolling-restart` does."""

        yield

        def restarted(node: NodeId, began_ns: int, ended_ns: int) -> None:
            nemesis.faults.append(Fault("restarted", (node,), began_ns, ended_ns, ended_ns))
            nemesis.wait_for_progress()

        nemesis.wait_for_progress()
        restart_all(nemesis.cluster, nemesis.report, restarted)

    def judge(self, nemesis: Nemesis, out: Transcript) -> bool:
        """Check the maximum latency."""
        calls = Calls(nemesis.run.history, nemesis.faults[0].began_ns, nemesis.faults[-1].recovered_ns)
        out.say(f"During the restart: {calls}; allowed: {1000 * CALL_SECONDS_MAX:.0f}")
        return self.judge_time(calls.longest <= CALL_SECONDS_MAX, out)


if __name__ == "__main__":
    run_case(Rolling)
