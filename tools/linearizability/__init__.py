"""The linearizability checker. Start with `checker`; `history` defines its input and `explain` reports violations."""
