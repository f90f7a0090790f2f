"""Makes the revocation of a delayed task durable.

Workers remember a revocation only for hours, and not across restarts, while a delayed task may wait in the store for
months. So the key `delayed/TASK_ID` points to its job's value, and whoever sends the command `revoke` marks that value.
"""

from functools import partial

from kombu.serialization import loads

from madkv import BlockingClient, BlockingTransaction
from madkv.client.queues.stored import StoredQueue
from madkv.contrib.celery.access import READ_KEYS_MAX, Access
from madkv.contrib.celery.messages import REVOKED, Envelope, decode, encode
from madkv.limits import EXPIRY_SECONDS_MAX, TRANSACTION_BYTES_MAX

OVERDUE_SECONDS = 3 * 3600
"""How long after its ETA a task can still be marked."""


def pointer_to(access: Access, task_id: str) -> bytes:
    """Return the key that points to a delayed task."""
    return access.namespace.key(f"delayed/{task_id}")


def put_revocable(
    store: BlockingClient, pointer: bytes, queue: bytes, value: bytes, delay: float, priority: int
) -> None:
    """Add the job of a delayed task, and the key that points to it."""

    def put(txn: BlockingTransaction) -> None:
        body = StoredQueue(queue, 1).body(store.queue(queue).put(value, delay, priority, txn))
        txn.put(pointer, body, seconds=min(delay + OVERDUE_SECONDS, EXPIRY_SECONDS_MAX))

    store.transact(put)


def revoked_by(command: Envelope) -> list[str]:
    """Return the ids of the tasks that a remote control command revokes."""
    match loads(command["body"], command["content-type"], command["content-encoding"], force=True):
        case {"method": "revoke", "arguments": {"task_id": list(ids) | tuple(ids) | set(ids)}}:
            return [str(each) for each in ids]
        case {"method": "revoke", "arguments": {"task_id": task_id}}:
            return [str(task_id)]
    return []


def mark(access: Access, task_ids: list[str]) -> None:
    """Mark those of these tasks that are delayed. Raises the client's errors."""

    def rewrite(body: bytes, txn: BlockingTransaction) -> None:
        if (envelope := decode(txn.get(body) or b"")) is not None:
            txn.put(body, encode({**envelope, REVOKED: True}, TRANSACTION_BYTES_MAX))

    def mark_all(pointers: list[bytes], store: BlockingClient) -> None:
        for body in filter(None, store.get_many(pointers).values()):
            store.transact(partial(rewrite, body))

    for at in range(0, len(task_ids), READ_KEYS_MAX):
        pointers = [pointer_to(access, each) for each in task_ids[at : at + READ_KEYS_MAX]]
        access.call(pointers[0], partial(mark_all, pointers))
