"""The links of a partition change while a client looks for another leader."""

from types import SimpleNamespace

from madkv.client.core.failover import Failover


class Link(SimpleNamespace):
    __hash__ = object.__hash__


def test_news_of_a_moved_replica_may_add_a_link_during_the_search() -> None:
    """The blocking client reads pending News when it checks a connection, and a new map gives it new links."""

    def is_quiet(connection: object) -> bool:
        failover.replicas[Link(is_open=False, is_stalled=False)] = 2
        return True

    abandoned: list[Exception] = []
    driver = SimpleNamespace(unreachable=(), is_quiet=is_quiet, now=float)
    router = SimpleNamespace(addresses=lambda group: "abc", fail_over=lambda *_: None, preferred=lambda group: 1)
    failover = Failover(driver, router, 0, None, bool)
    stalled = Link(is_open=False, is_stalled=True, abandon=abandoned.append)
    failover.replicas |= {stalled: 0, Link(is_open=True, is_stalled=False, connection=None, report=(2, 1)): 1}
    failover.stalled(stalled)
    assert [each.leader for each in abandoned] == [1]
