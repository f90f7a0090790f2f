"""A store of three real machines, whose replicas the tests have rebuilt."""

import json
from contextlib import ExitStack, contextmanager

from madkv import BlockingClient
from tests.processes import Process, free_address, madkv, madkv_command, patient_queries, status, wait_until_it_survives
from tests.waiting import wait_until
from tools.harness.ports import free_port_range
from tools.storage import page_damage

PAIRS = {b"%c/%d" % (letter, number): b"value" for letter in b"az" for number in range(50)}


class Store:
    """Three machines. The last has a status page."""

    def __init__(self, root, stack, *founding):
        first = free_port_range(12)
        self.root, self._stack, self.http = root, stack, free_address()
        self.addresses = [f"127.0.0.1:{first + 4 * number}" for number in range(3)]
        self.address, self.machines = ",".join(self.addresses), {}
        self.start(0, *founding).wait_for("serving on")
        for number in 1, 2:
            self.start(number, "--join", self.addresses[0]).wait_for("serving on")
        wait_until_it_survives(self.address)
        with BlockingClient(self.address) as client:
            client.put_many(PAIRS)

    def start(self, number, *words):
        words += ("--http", self.http) if number == 2 else ()
        command = madkv_command("start", self.addresses[number], "--dir", self.root / str(number), *words)
        self.machines[number] = self._stack.enter_context(Process(command))
        return self.machines[number]

    def add(self):
        self.addresses.append(free_address())
        self.start(3, "--join", self.addresses[0]).wait_for("serving on")
        wait_until(lambda: has_no_lag(self, "m.3") and has_no_lag(self, "s0.3"))

    def remove(self, number):
        done = madkv("remove", self.addresses[number], "--address", self.address)
        assert done.returncode == 0, done.stderr
        del self.machines[number]

    def restart_marked(self, *numbers):
        """Restart machines together, with servers that are damaged but still vote."""
        for number in numbers:
            self.machines[number].stop()
            (self.directory(f"s0.{number}") / "DAMAGED").touch()
        for number in numbers:
            self.start(number)

    def wait_for_advice(self, advice):
        wait_until(lambda: f"To repair s0, {advice}" in status(self.address))

    def directory(self, node):
        return self.root / node[-1] / node

    def disk(self, node):
        return json.loads((self.directory(node) / "IDENTITY").read_text())["disk"]

    def restart_damaged(self, *nodes):
        """Restart a machine, with replicas whose stores cannot be opened."""
        self.machines[number := int(nodes[0][-1])].stop()
        for file in (self.directory(node) / "data.mdb" for node in nodes):
            page_damage.zero_page(file, *page_damage.live_pages(page_damage.image_of(file))["catalogue"])
        return self.start(number)

    def wait_for_rebuild(self, node):
        wait_until(lambda: f"warning: {node} was rebuilt" in status(self.address))
        wait_until(lambda: madkv("status", "--address", self.address).returncode == 0)

    def assert_intact(self):
        assert all(machine.is_running and "Traceback" not in machine.output for machine in self.machines.values())
        assert madkv("compare", "--address", self.address).returncode == 0
        with BlockingClient(self.address) as client:
            assert dict(client.pairs()) == PAIRS


@contextmanager
def three_machines(root, *founding):
    with patient_queries(), ExitStack() as stack:
        yield Store(root, stack, *founding)


def has_no_lag(store, node):
    nodes = json.loads(madkv("status", "--json", "--address", store.address).stdout)["nodes"]
    return any(each["node"] == node and each.get("lag") == 0 for each in nodes)
