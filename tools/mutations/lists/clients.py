"""Mutations of the state that a blocking client shares among threads, forks and signal handlers."""

from tools.mutations.mutation import ByTitle

MUTATIONS: ByTitle = {
    "threads that do not share a client's state": [
        (
            "each thread of a child creates its own state",
            "blocking/process_state.py",
            [
                ("return self._children.setdefault(new.process, new)", "return new"),
            ],
        ),
        (
            "each thread starts its own background thread",
            "blocking/process_state.py",
            [
                (
                    "(background := slot.setdefault(None, new)) is new:",
                    "(background := new) and not slot.update({None: new}):",
                )
            ],
        ),
    ],
    "closing a client too much or too little": [
        (
            "a watch survives close",
            "blocking/process_state.py",
            [("for readers in self._watches.copy().values():", "for readers in ():")],
        ),
        (
            "an inner with block releases locks",
            "blocking/process_state.py",
            [("background.close_since(since)", "background.close_since(None)")],
        ),
    ],
    "an exception that a transaction loses": [
        (
            "a transaction is retried after a signal handler's exception",
            "coordination/attempts.py",
            [("is_final or is_from_signal_handler(error)", "is_final")],
        ),
        (
            "StopIteration becomes RuntimeError",
            "blocking/transactions.py",
            [("elif isinstance(error, StopIteration):", "elif False:")],
        ),
    ],
}
