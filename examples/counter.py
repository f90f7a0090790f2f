"""Count 100 visits. Any number of processes can run this at the same time, and no visit is lost."""

from madkv import BlockingClient

with BlockingClient("127.0.0.1:3777") as store:
    for _ in range(100):
        visits = store.add(b"visits")
    print(visits)
