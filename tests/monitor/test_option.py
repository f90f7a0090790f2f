"""The address of `--http`."""

import pytest

from madkv.monitor import option


@pytest.mark.parametrize(("has_ipv6", "host"), [(True, "::"), (False, "0.0.0.0")])
def test_the_ipv6_wildcard_also_works_on_a_kernel_without_ipv6(
    has_ipv6: bool, host: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(option, "is_local", lambda ip: has_ipv6)
    assert option.parse_http("[::]:9100") == (host, 9100)
    assert option.parse_http("[::1]:9100") == ("::1", 9100)
