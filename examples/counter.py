"""Count 100 visits. Any number of processes can run this at the same time, and no visit is lost."""

from madkv import BlockingClient

with BlockingClient("127.0.0.1:3777") as store:
    totals = [store.add(b"visits") for _ in range(100)]
    print(totals[-1])
