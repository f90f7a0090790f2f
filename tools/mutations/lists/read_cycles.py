"""Mutations of the read cycle, which starts and finishes ReadIndex rounds without a Ready."""

from tools.mutations.mutation import ByTitle

MUTATIONS: ByTitle = {
    "a read cycle that serves a read too early or too late": [
        (
            "a read joins the round in flight",
            "replica.py",
            [
                (
                    "                self._cycles.wake_for_reads()\n\n    def peek",
                    "                self._cycles.wake_for_reads()\n            else:\n"
                    "                leading.reads.rounds[-1][2].append(leading.reads.waiting.pop())\n\n    def peek",
                )
            ],
        ),
        (
            "a read is served before its index is applied",
            "ready.py",
            [
                (
                    "self._reads.released += released",
                    "self._reads.released += [type(read)(read.request, 0) for read in released]",
                )
            ],
        ),
        (
            "reads that arrived during a round wait for a tick",
            "ready.py",
            [("            elif leading.reads.waiting:", "            elif False:")],
        ),
    ],
}
