"""A node reports the peers to which it has no connection, and for how long."""

from pathlib import Path

from tests.node.simulated_machines import SimulatedMachine, Store


def test_both_ends_report_a_cut_until_the_link_is_back(tmp_path: Path) -> None:
    store = Store(tmp_path, 3)
    _, second, third = store.machines

    def reports() -> list[list[dict[str, int]]]:
        return [[host.status()["unreached_seconds"] for host in machine.hosts] for machine in store.machines]

    def run(seconds: float, machine: SimulatedMachine) -> int:
        """Return the whole seconds that have passed on a machine's clock, which drifts."""
        began = machine.reactor.seconds()
        store.run(seconds)
        return int(machine.reactor.seconds() - began)

    assert reports() == 3 * [[{}, {}]]
    second_began = second.reactor.seconds()
    store.internet.break_connections(third.ip)
    store.internet.cut.add(frozenset((second.ip, third.ip)))
    at_third = run(6.5, third)
    assert reports() == [[{}, {}], 2 * [{"2": int(second.reactor.seconds() - second_began)}], 2 * [{"1": at_third}]]

    third.kill()
    third.start()
    at_third = run(3.7, third)
    at_second = int(second.reactor.seconds() - second_began)
    assert reports() == [[{}, {}], 2 * [{"2": at_second}], 2 * [{"1": at_third}]], "also a link that has never worked"
    assert [host.status()["awaited_peers"] for host in (*second.hosts, *third.hosts)] == [[], [], [1], [1]]

    store.internet.cut.clear()
    store.until(lambda: reports() == 3 * [[{}, {}]], seconds=3)
