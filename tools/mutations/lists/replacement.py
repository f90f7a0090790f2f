"""Mutations of the comparison before a removal. Tests on real machines must catch them."""

from tools.mutations.mutation import Mutation

MUTATIONS: list[Mutation] = [
    ("the copies are not compared", "operate/remove.py", [("            _compare_copies(admin, disks, gone)\n", "")]),
]
