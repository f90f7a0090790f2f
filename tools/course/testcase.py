"""Run a testcase and print every step: `python -m tools.course.testcase NUM`.

Project 1 testcases need a running service. Project 2 and 3 testcases kill nodes, so they start their own clusters.
"""

import argparse
import secrets
import tempfile
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from madkv.trial_cluster.cluster import listed
from tools.common.checkout import origin
from tools.common.entry_point import run_tool
from tools.common.options import Parser, add_shared, whole
from tools.common.transcript import Transcript
from tools.common.verdict import run_with_verdict
from tools.course.cases import PROJECT_1, Testcase
from tools.course.cluster_cases import PROJECT_2, PROJECT_3, ClusterTestcase, Stage
from tools.course.facts import driver_facts, format_facts
from tools.course.scene import NAMES, Scene, SceneAborted
from tools.harness.cluster import Cluster
from tools.harness.fleet import Fleet
from tools.recipes import certificates

RUN_ID_DIGITS = 9
TESTCASES: Mapping[str, Mapping[int, Testcase | ClusterTestcase]] = {"p1": PROJECT_1, "p2": PROJECT_2, "p3": PROJECT_3}


def run(options: argparse.Namespace, out: Transcript) -> bool:
    """Run the testcase and return whether it passed."""
    testcase = TESTCASES[options.module][options.num]
    out.say(f"{testcase.title}.")
    if isinstance(testcase, Testcase):
        run_id = "".join(secrets.choice("0123456789") for _ in range(RUN_ID_DIGITS))
        prefix = f"test{options.num}x{run_id}".encode()
        out.say(f"Service: {options.address}.")
        certificates.use_tls(options)
        return run_with_clients(
            options, options.address, testcase.clients, lambda scene: testcase.act(scene, prefix), out
        )
    with tempfile.TemporaryDirectory(prefix="madkv-testcase-") as root:
        tls = certificates.tls_enabled(options)
        cluster = Cluster.local(Path(root), testcase.partitions, testcase.rf, testcase.managers, tls)
        shape = cluster.shape
        out.say(
            f"Dedicated cluster: {count(len(shape.managers), 'manager')}, {count(shape.partitions, 'partition')},"
            f" {count(len(shape.servers), 'server')} ({listed(shape.nodes())})."
        )
        with cluster:
            return run_with_clients(
                options,
                cluster.address,
                testcase.clients,
                lambda scene: testcase.act(Stage(scene, cluster, out.say)),
                out,
            )


def run_with_clients(
    options: argparse.Namespace, address: str, clients: int, act: Callable[[Scene], None], out: Transcript
) -> bool:
    """Start the clients, and run the testcase with them. Return whether it passed."""
    command = [options.just, f"{options.module}::client", address]
    named = f"{count(clients, 'client')}, {', '.join(NAMES[:clients])}"
    out.say(f"Clients: {named}, started by: {' '.join(command)}")
    out.say(origin())
    out.say(format_facts({"command": driver_facts()["command"]}))
    out.say("Each line below shows a call and, after the arrow, its response.")
    with Fleet(command, clients, expected_to_wait=options.module != "p1") as fleet:
        scene = Scene(fleet, out)
        try:
            act(scene)
            scene.tell("Done. Stopping the clients.")
            scene.end()
        except SceneAborted as error:
            out.say(f"  WRONG: {error}")
            scene.failures.append(str(error))
            fleet.stop(grace_seconds=0)
        except BaseException:
            fleet.stop(grace_seconds=0)
            raise
    out.say("")
    if scene.failures:
        out.say(f"{count(len(scene.failures), 'step')} went wrong, marked WRONG above.")
    return not scene.failures


def count(number: int, what: str) -> str:
    """Format a number with its noun, such as `2 clients`."""
    return f"{number} {what}{'' if number == 1 else 's'}"


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command. Return its exit status: 0 if the testcase passed."""
    parser = Parser(prog="testcase", description=__doc__)
    parser.add_argument("num", type=whole, help="testcase number")
    parser.add_argument("--module", choices=TESTCASES, default="p1", help="project (default: %(default)s)")
    parser.add_argument(
        "--address", default="127.0.0.1:3777", help="service address for the clients (default: %(default)s)"
    )
    add_shared(parser, "just", "log", "tls")
    options = parser.parse_args(argv)
    if options.num not in TESTCASES[options.module]:
        parser.error(f"{options.module} has testcases 1 to {len(TESTCASES[options.module])}")
    return run_with_verdict(
        options.log,
        lambda out: run(options, out),
        f"Testcase {options.num}: {{}}",
        failed="WRONG",
        interrupted="all its processes are stopped.",
    )


if __name__ == "__main__":
    run_tool("madkv testcase", main)
