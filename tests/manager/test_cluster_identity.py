"""Commands change nothing if --managers lists several clusters, or the cluster cannot be identified, in any order."""

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from madkv.cli import main
from madkv.errors import MadKVError
from madkv.model.partitions import MANAGERS
from madkv.operate import admin_client
from madkv.operate.admin_client import AdminClient
from madkv.status.query import ask
from madkv.wire import codec
from madkv.wire.boxes import field
from tests.manager.daemons import Cluster, result_of
from tests.processes import free_address

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def clusters(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Cluster]]:
    """Two clusters, each with one manager that would accept replace-disk."""
    with ExitStack() as stack:
        both = [Cluster(tmp_path_factory.mktemp("cluster"), stack, managers=1) for _ in range(2)]
        for cluster in both:
            cluster.start(0)
        for cluster in both:
            cluster.register_all()
        yield both


@pytest.fixture(autouse=True)
def long_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lengthen the timeout, so that a live node never looks unresponsive under load."""
    monkeypatch.setattr(ask, "__defaults__", (b"", None, 60.0))


def states(clusters: list[Cluster]) -> list[Any]:
    """Return each cluster's id and the state of its replica s0.1."""
    found = [cluster.status(0) for cluster in clusters]
    return [(status["nodes"]["s0.1"]["state"], status["cluster"]) for status in found]


@pytest.mark.gate
@pytest.mark.parametrize("place", [0, 1])
@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ("replace-disk s0.1", 1),
        ("transfer-leader m", 2),
        ("transfer-leader s0.1", 2),
        ("backup {file}", 2),
        ("status", 2),
    ],
)
def test_managers_of_several_clusters_are_rejected(
    clusters: list[Cluster],
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    words: str,
    expected: int,
    place: int,
) -> None:
    """The first manager is a leader, and would execute the command."""
    file = tmp_path / "file"
    ordered = [clusters[place], clusters[1 - place]]
    before = states(ordered)
    managers = ",".join(each.managers for each in ordered)
    assert main([*words.format(file=file).split(), "--managers", managers]) == expected
    named = ", ".join(f"{each.managers} of {id_}" for each, (_, id_) in zip(ordered, before, strict=True))
    line = f"madkv {words.split()[0]}: managers: name those of one cluster, and not of several: {named}\n"
    assert capsys.readouterr() == ("", line)
    assert [state for state, _ in before] == ["registered"] * 2
    assert states(ordered) == before
    assert not file.exists()


@pytest.mark.gate
def test_a_majority_of_the_listed_managers_must_identify_the_cluster(
    clusters: list[Cluster], server: Any, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """With two managers listed, the unresponsive one might be the one that the operator meant."""
    monkeypatch.setattr(admin_client, "LEADERLESS_SECONDS_MAX", 0.0)
    before = states(clusters)
    nobody, manager = free_address(), clusters[0].managers
    unclear = "it is not clear whose managers these are: only 1 of 2 say it"
    for managers, why in (
        (f"{manager},{nobody}", unclear),
        (f"{nobody},{manager}", unclear),
        (f"{manager},{server.address}", unclear),
        (nobody, f"no manager answers at {nobody}"),
    ):
        assert main(["replace-disk", "s0.1", "--managers", managers]) == 1
        said = capsys.readouterr()
        assert (said.out, said.err.splitlines()[-1]) == ("", f"madkv replace-disk: {why}")
        assert states(clusters) == before


@pytest.mark.gate
def test_a_bootstrapping_manager_is_waited_for(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """Until a manager has bootstrapped, it neither knows its cluster nor serves other requests."""
    with ExitStack() as stack:
        cluster = Cluster(tmp_path, stack)
        cluster.start(0)
        result_of(lambda: cluster.call(0, codec.STATUS))
        first = cluster.managers.partition(",")[0]

        def tell(line: str) -> None:
            assert line == "waiting: it is not clear whose managers these are: only 0 of 1 say it"
            cluster.start(1)
            cluster.start(2)
            cluster.leader()

        monkeypatch.setattr(admin_client, "tell", tell)
        monkeypatch.setattr(admin_client, "LEADERLESS_SECONDS_MAX", 120.0)
        assert AdminClient(first, require_majority=True).cluster_status.cluster == cluster.status(0)["cluster"] != ""


@pytest.mark.gate
def test_a_manager_of_another_cluster_gets_no_request(
    clusters: list[Cluster], monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """The manager may have been unresponsive during the initial survey."""
    monkeypatch.setattr(admin_client, "LEADERLESS_SECONDS_MAX", 0.0)
    before = states(clusters)
    found = AdminClient(clusters[0].managers)
    found._router.cluster = "c"
    with pytest.raises(MadKVError, match=f"it is not a node of cluster c, but of {before[0][1]}$"):
        found.call(MANAGERS, codec.REPLACE_DISK, field(b"node", b"s0.1"))
    assert states(clusters) == before
