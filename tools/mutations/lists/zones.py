"""Mutations of how replicas are spread over zones. The simulation of zones alone must catch them."""

from tools.mutations.mutation import ByTitle

MUTATIONS: ByTitle = {
    "a group that needlessly depends on one zone": [
        ("zones are ignored", "model/zones.py", [("if number in zones else 0", "if False else 0")]),
        (
            "the managers ignore zones",
            "manager/allocator.py",
            [("after = self._less_crowded(partition, ready)", "pass")],
        ),
    ],
}
