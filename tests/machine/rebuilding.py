"""A store of three real machines, whose replicas the tests have rebuilt."""

import json
from contextlib import contextmanager

from madkv import BlockingClient
from tests.machine.numbered import NumberedMachines
from tests.processes import free_address, madkv, patient_queries, status, wait_until_it_survives
from tests.waiting import wait_until
from tools.storage import page_damage

PAIRS = {b"%c/%d" % (letter, number): b"value" for letter in b"az" for number in range(50)}


class Store(NumberedMachines):
    """Three machines. The last has a status page."""

    def __init__(self, root):
        super().__init__(root)
        self.http = free_address()
        self._removed = set()

    @property
    def address(self):
        return ",".join(self.addresses[:3])

    def launch(self, number, *options):
        options += ("--http", self.http) if number == 2 else ()
        super().launch(number, *options)

    def add(self):
        self.serve(3)
        wait_until(lambda: has_no_lag(self, "m.3") and has_no_lag(self, "s0.3"))

    def retire(self, number):
        done = madkv("remove", self.addresses[number], "--address", self.address)
        assert done.returncode == 0, done.stderr
        self._removed.add(number)

    def restart_marked(self, *numbers):
        """Restart machines together, with servers that are damaged but still vote."""
        for number in numbers:
            self.shut_down(number)
            (self.node_directory(f"s0.{number}") / "DAMAGED").touch()
        for number in numbers:
            self.launch(number)

    def wait_for_advice(self, advice):
        wait_until(lambda: f"To repair s0, {advice}" in status(self.address))

    def node_directory(self, node):
        return self.root / node[-1] / node

    def disk(self, node):
        return json.loads((self.node_directory(node) / "IDENTITY").read_text())["disk"]

    def damage(self, *nodes):
        """Stop a machine, and damage its replicas so that their stores cannot be opened. Return its number."""
        self.shut_down(number := int(nodes[0][-1]))
        for file in (self.node_directory(node) / "data.mdb" for node in nodes):
            page_damage.zero_page(file, *page_damage.live_pages(page_damage.image_of(file))["catalogue"])
        return number

    def wait_for_rebuild(self, node):
        wait_until(lambda: f"warning: {node} was rebuilt" in status(self.address))
        wait_until(lambda: madkv("status", "--address", self.address).returncode == 0)

    def assert_intact(self):
        for number, machine in enumerate(self.machines):
            if self.log(machine).exists() and number not in self._removed:
                assert self.is_running(machine) and "Traceback" not in self.output(number)
        assert madkv("compare", "--address", self.address).returncode == 0
        with BlockingClient(self.address) as client:
            assert dict(client.pairs()) == PAIRS


@contextmanager
def three_machines(root, *founding):
    with patient_queries(), Store(root) as store:
        store.serve(0, *founding)
        for number in 1, 2:
            store.serve(number)
        wait_until_it_survives(store.address)
        with BlockingClient(store.address) as client:
            client.put_many(PAIRS)
        yield store


def has_no_lag(store, node):
    nodes = json.loads(madkv("status", "--json", "--address", store.address).stdout)["nodes"]
    return any(each["node"] == node and each.get("lag") == 0 for each in nodes)
