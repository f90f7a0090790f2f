"""The initial ranges spread commonly used keys across the partitions."""

from collections import Counter
from collections.abc import Iterable
from itertools import pairwise
from random import Random
from uuid import UUID

import pytest

from madkv.limits import PARTITIONS_MAX
from madkv.manager.initial_ranges import initial_ranges
from madkv.model.partitions import PartitionMap
from tools.bench.workload import CoreWorkload, read_properties, workload_text

WORDS = """
able about account across act action address admin after again age agent air album alert all also amount animal answer
apple april area army art article asset author autumn baby back badge ball band bank base basket batch battery beach
bear beauty bed bell bench bicycle bill bird black blood blue board boat body book border bottle box boy branch bread
brother bucket budget build burn bus business button cable cache cake call camera camp candle capital car card career
carpet case castle cat cause cell center chain chair chance change channel chapter chart chat check cheese chicken
child church circle city class clock cloud coat coffee coin college color column comment company computer contact
content control cookie copy corner cost cotton country course cousin cover credit crowd cup customer cycle data date
daughter day dead deal debt decade decision deck degree delay demand design desk detail device diamond dinner
direction disk distance district doctor document dog dollar domain door dozen draft dream dress drink driver duck dust
duty ear earth east echo edge editor effect egg election element email empire employee end energy engine entry error
estate evening event evidence example exchange expert eye fabric face factory fall family farm father feature february
feed field file film finger fire fish flag flight floor flower folder food foot forest form friend front fruit fuel
game garden gate gift girl glass goal gold grade grass group guest guitar gun hair hall hand harbor hat head health
heart height hero hill history hobby holiday home hope horse hospital hotel hour house hunter ice idea image impact
income index industry info injury insect interest invoice iron island issue item jacket job judge juice july june jury
kitchen knee knife ladder lake lamp land language laptop law leader leaf leather lemon letter level library life light
limit line lion list loan location lock log lunch machine magazine mail manager map march market master match matter
meal measure meat media member memory message metal method middle milk mind minute mirror model moment money month
moon morning mother motor mountain mouse mouth movie museum music name nation nature neck network news night noise
north nose note notice number object ocean offer office oil onion option orange order organ owner package page paint
pair palace panel paper parent park part partner party passage path patient payment peace pencil people pepper percent
period person phone photo piano picture piece pilot pipe place plan plant plate player pocket poem point police policy
pool port post potato power president price prince print prize problem process product profile project property
purpose queen question queue rabbit race radio rain range rate reader reason receipt record region relation rent reply
report request rest result review reward rice ring river road rock role roof room root rose route rule safety salad
salary sale salt sample sand scale scene school science score screen sea search season seat second secret section
security seed sensor series server service session setting shadow shape share sheet shelf ship shirt shoe shop
shoulder show side sign signal silver sister site size skill skin sky sleep smile smoke snow soap society sock
software soil soldier song sound soup source south space speaker speed spirit spoon sport spring square staff stage
stamp star state station steel step stock stomach stone store storm story street string student style subject success
sugar suit summer sun supply surface survey sweater system table tail talk target task taste tax tea teacher team test
text theater theme theory thread ticket time title token tool tooth topic tower town toy track trade traffic train
travel tree trial trip truck trust truth uncle unit update user valley value vehicle version video view village visit
voice volume vote wage wall war watch water wave way weather web week weight west wheel wife wind window wine winter
woman wood word work world writer yard year zone
""".split()

CHANCE = Random(1)
NUMBERS = range(10_000)
FAMILIES = {
    "key0": [f"key{number}" for number in NUMBERS],
    "key0000": [f"key{number:04}" for number in NUMBERS],
    "user0": [f"user{number}" for number in NUMBERS],
    "user_0": [f"user_{number}" for number in NUMBERS],
    "user:0": [f"user:{number}" for number in NUMBERS],
    "user/0/name": [f"user/{number}/name" for number in NUMBERS],
    "numbers": [f"{number}" for number in NUMBERS],
    "words": WORDS,
    "WORDS": [word.upper() for word in WORDS],
    "UUIDs": [str(UUID(int=CHANCE.getrandbits(128))) for _ in NUMBERS],
    "YCSB": [f"usertable_user{CHANCE.randrange(1 << 63)}" for _ in NUMBERS],
}


def map_of(partitions: int, splits: tuple[bytes, ...] = ()) -> PartitionMap:
    cut = initial_ranges(partitions, splits)
    return PartitionMap(1, "", [start for start, _ in cut], [owner for _, owner in cut], [[("h", 1)]] * partitions)


def shares(partitions: int, keys: Iterable[str]) -> list[float]:
    """Return each partition's share of the keys, where 1 is an equal share."""
    found = map_of(partitions)
    counts = Counter(found.partition_of(key.encode()) for key in keys)
    return [counts[partition] * partitions / counts.total() for partition in range(partitions)]


@pytest.mark.parametrize("keys", FAMILIES.values(), ids=FAMILIES)
def test_common_keys_are_spread_evenly(keys: list[str]) -> None:
    for partitions in range(2, 6):
        assert all(0.7 < share < 1.4 for share in shares(partitions, keys)), partitions
    for partitions in (8, 12):
        assert all(0.3 < share < 2 for share in shares(partitions, keys)), partitions
    assert sum(share > 0.2 for share in shares(PARTITIONS_MAX, keys)) > 0.8 * PARTITIONS_MAX


@pytest.mark.parametrize("partitions", range(2, PARTITIONS_MAX + 1))
def test_five_keys_reach_as_many_partitions_as_they_can(partitions: int) -> None:
    owning = [share > 0 for share in shares(partitions, [f"key{number:05}" for number in range(5)])]
    assert sum(owning) == min(5, partitions)


@pytest.mark.parametrize("partitions", [3, 5])
@pytest.mark.parametrize("workload", ["a", "d"])
def test_ycsb_load_is_balanced(partitions: int, workload: str) -> None:
    """Balance is checked for the loaded keys and for a run's requests, in which one key is far hotter than the rest."""
    found = map_of(partitions)
    core = CoreWorkload(read_properties(workload_text(workload)), seed=1)
    loaded, called = [0] * partitions, [0] * partitions
    for call in core.load():
        core.acknowledged(call)
        loaded[found.partition_of(call.key)] += 1
    for call in core.calls(0):
        called[found.partition_of(call.key)] += 1
    assert max(loaded) <= 1.2 * sum(loaded) / partitions, loaded
    assert max(called) <= 2 * sum(called) / partitions, called


def test_a_scan_touches_few_ranges() -> None:
    """Each range on another partition costs a request."""
    found = map_of(3)
    assert len(found.starts) == 45
    for start, end, pieces in (
        (b"key00000", b"key00004", 3),
        (b"user/123/", b"user/123/~", 1),
        (b"user/1", b"user/99999", 3),
        (b"usertable_user2", b"usertable_user3", 1),
        (b"apple", b"banana", 1),
        (b"1000", b"2000", 1),
    ):
        assert len(found.pieces(start, end)) == pieces, (start, end)


def test_keys_on_both_sides_of_a_family_have_the_same_owner() -> None:
    found = map_of(10)
    assert all(a != b for a, b in pairwise(found.owners)), "adjacent ranges with the same owner are merged"
    assert found.partition_of(b"usertable_use") == found.partition_of(b"usertable_uses") == found.partition_of(b"us")
    assert found.partition_of(b"kex") == found.partition_of(b"key") == found.partition_of(b"keys")


def test_explicit_splits_are_used() -> None:
    assert initial_ranges(3, (b"g", b"p")) == ((b"", 0), (b"g", 1), (b"p", 2))
    assert initial_ranges(1) == ((b"", 0),)


@pytest.mark.parametrize("partitions", [2, 3, 8, PARTITIONS_MAX])
def test_documented_prefixes_lie_in_one_partition(partitions: int) -> None:
    """Single-partition transactions rely on this: no boundary falls within a word's or a numbered entity's prefix."""
    starts = [start for start, _ in initial_ranges(partitions)]
    for prefix in (b"shop/", b"web/", b"account/", b"user:17/", b"user:170/", b"17/", b"key017/"):
        assert not [start for start in starts if start.startswith(prefix)]
