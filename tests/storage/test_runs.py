"""A page that is built from runs is the one that a walk gives, and a count agrees with it."""

from contextlib import closing
from pathlib import Path
from random import Random

import pytest

from madkv.storage import checked_table, overlay
from madkv.storage.batch import Batch
from madkv.storage.memory import next_page
from madkv.storage.overlay import OverlaidPairs
from tools.fixtures.stores import commit, entry, opened


def test_pages_match_walks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(overlay, "RUN_PAIRS", 5)
    draw, answered = Random(1), 0

    def key() -> bytes:
        return bytes(draw.choices(range(5), k=draw.randint(1, 3)))

    with closing(opened(str(tmp_path / "store"))) as store:
        pairs = OverlaidPairs(store)
        for index in range(1, 16):
            for step in range(200):
                if step == 100:
                    frozen = pairs.freeze()
                pairs.delete(key()) if draw.random() < 0.1 else pairs.put(key(), draw.randbytes(draw.randrange(9)))
                start, before = draw.choice((b"", key())), draw.choice((None, key()))
                limits = draw.randint(1, 300), draw.randint(1, 40)
                if (before is None or start < before) and (page := pairs.page(start, before, *limits)) is not None:
                    with closing(pairs.walk(start, before)) as walk:
                        assert page == next_page(walk, *limits)
                    answered += 1
            store.release_reader()
            commit(store, Batch(None, (entry(index),), pairs=frozen, applied_index=index))
            pairs.thaw()
    assert answered > 500


@pytest.mark.parametrize("value_bytes", [3, 3000])
def test_counts_match_a_model_at_every_stage_of_a_flush(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, value_bytes: int
) -> None:
    monkeypatch.setattr(overlay, "FROZEN_KEYS_COUNTED", 7)
    monkeypatch.setattr(checked_table, "COUNT_STEP_KEYS", 3)
    draw, model = Random(2), set[bytes]()

    def key() -> bytes:
        return bytes(draw.choices(range(5), k=draw.randint(1, 3)))

    with closing(opened(str(tmp_path / "store"))) as store:
        pairs = OverlaidPairs(store)
        for index in range(1, 16):
            for step in range(150):
                if step == 50:
                    frozen = pairs.freeze()
                elif step == 100:
                    store.release_reader()
                    commit(store, Batch(None, (entry(index),), pairs=frozen, applied_index=index))
                changed = key()
                if draw.random() < 0.4:
                    pairs.delete(changed)
                    model.discard(changed)
                else:
                    pairs.put(changed, bytes(value_bytes))
                    model.add(changed)
                start = draw.choice((b"", key()))
                before = draw.choice((None, max(start, key()) + b"\0"))
                counted = pairs.count_keys(start, before, draw.randint(1, 40), lambda: draw.random() < 0.1)
                assert counted is not None
                count, end = counted
                assert end == before or (end is not None and start < end < (before or b"\xff"))
                assert count == sum(start <= each < (end or b"\xff") for each in model)
            pairs.thaw()
