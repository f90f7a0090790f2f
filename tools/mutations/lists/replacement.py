"""Mutations of the comparison before a removal. Tests on real machines must catch them."""

from tools.mutations.mutation import ByTitle

MUTATIONS: ByTitle = {
    "a removal that spreads damage": [
        (
            "the copies are not compared",
            "operate/remove.py",
            [("            _compare_copies(admin, disks, gone)\n", "")],
        )
    ],
}
