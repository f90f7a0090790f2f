"""A node reports the peers to which it has no connection, and for how long."""

from pathlib import Path

from tests.node.simulated_machines import Store


def test_both_ends_report_a_cut_until_the_link_is_back(tmp_path: Path) -> None:
    store = Store(tmp_path, 3)
    _, second, third = store.machines

    def reports() -> list[list[dict[str, int]]]:
        return [[host.status()["unreached_seconds"] for host in machine.hosts] for machine in store.machines]

    assert reports() == 3 * [[{}, {}]]
    store.internet.break_connections(third.ip)
    store.internet.cut.add(frozenset((second.ip, third.ip)))
    store.run(6.5)
    assert reports() == [[{}, {}], 2 * [{"2": 6}], 2 * [{"1": 6}]]

    third.kill()
    third.start()
    store.run(3.7)
    assert reports() == [[{}, {}], 2 * [{"2": 10}], 2 * [{"1": 3}]], "also a link that has never worked"
    assert [host.status()["awaited_peers"] for host in (*second.hosts, *third.hosts)] == [[], [], [1], [1]]

    store.internet.cut.clear()
    store.until(lambda: reports() == 3 * [[{}, {}]], seconds=3)
