"""Workers save a report to a database, one at a time. Arguments: the database path and a worker name.

A lock alone does not guarantee this. A process can pause at any point, because its machine is suspended or you press
Ctrl-Z. If the pause is long enough, its lock expires and another worker acquires it. On resuming, the first worker
would overwrite the new report, even if it had checked the lock just before. So the database compares fencing tokens.

To see this, run a worker with the extra argument `pause`, then another one without it. Then resume the first with `fg`.
"""

import os
import signal
import sqlite3
import sys
from contextlib import suppress

from madkv import BlockingClient, LockLost

path, name, *options = sys.argv[1:]
database = sqlite3.connect(path)
with database:
    database.execute("CREATE TABLE IF NOT EXISTS report (id INTEGER PRIMARY KEY, token INTEGER, text TEXT)")
    database.execute("INSERT OR IGNORE INTO report VALUES (1, 0, '')")

# The end of the block raises LockLost after a pause, but the database has already decided by then.
with BlockingClient("127.0.0.1:3777") as store, suppress(LockLost), store.lock(b"report", seconds=2) as lock:
    text = f"written by {name}"
    if "pause" in options:
        os.kill(os.getpid(), signal.SIGSTOP)
    with database:
        saved = database.execute(
            "UPDATE report SET token = ?, text = ? WHERE token <= ?", (lock.token, text, lock.token)
        )
    print("saved" if saved.rowcount else "refused: another worker has had the lock since")
