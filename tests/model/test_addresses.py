"""Parsing of HOST:PORT from users and from other nodes."""

import subprocess
import sys
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from madkv import BlockingClient
from madkv.cli import main
from madkv.cli.local_store import locate
from madkv.errors import InvalidArgument
from madkv.limits import AMP_VALUE_BYTES_MAX, HOST_CHARACTERS_MAX
from madkv.model.addresses import is_loopback, parse_address, parse_addresses, show_address
from madkv.tap.server import Options
from tests.processes import free_address

LONG_LABEL = "".join(chr(0x4E00 + number % 20_000) for number in range(AMP_VALUE_BYTES_MAX // 3))


@pytest.mark.parametrize("host", ["h", "a-b.example", "10.0.0.1", "::1", "fe80::1%eth0", "b\u00fccher.example"])
def test_valid_addresses_round_trip(host: str) -> None:
    assert parse_address(show_address((host, 3777))) == (host, 3777)


@pytest.mark.parametrize(
    "text",
    [
        "",
        "h",
        ":1",
        "h:0",
        "h:65536",
        "h:\u0663",
        "h h:1",
        "a:b:1",
        "[]:1",
        "[[]]:1",
        "[a]b:1",
        "a,b:1",
        "\ud800:1",
        "a..b:1",
        ".b:1",
        "b..:1",
        "h" * 64 + ":1",
    ],
)
def test_invalid_addresses_are_refused(text: str) -> None:
    with pytest.raises(InvalidArgument, match="is not an address; write HOST:PORT"):
        parse_address(text)


@pytest.mark.parametrize("text", ["a:1,b:2", "a:1,b:2,", " a:1, b:2 , ", "a:1 ,\tb:2,\n"])
def test_address_lists_may_have_spaces_and_a_trailing_comma(text: str) -> None:
    assert parse_addresses(text) == [("a", 1), ("b", 2)]


@pytest.mark.parametrize("text", ["", ",", "a:1,,", ",a:1", "a:1,,b:2", "a:1,a:1,"])
def test_a_list_with_an_empty_or_duplicate_entry_is_refused(text: str) -> None:
    with pytest.raises(InvalidArgument):
        parse_addresses(text)


def test_operator_commands_accept_the_same_lists(capsys: pytest.CaptureFixture[str]) -> None:
    managers = [free_address(), free_address()]
    assert main(["transfer-leader", "s0.1", "--managers", ", ".join([*managers, ""])]) == 2
    assert capsys.readouterr().err == f"madkv transfer-leader: no manager answers at {','.join(managers)}\n"


def test_host_name_length_is_limited() -> None:
    """Addresses also arrive from the network, and a label that fills an AMP box would stall a manager for two
    minutes.
    """
    longest = ("h" * 63 + ".") * 4
    assert parse_address(f"{longest[:HOST_CHARACTERS_MAX]}:1")[1] == 1
    for host in (longest, "\u00e9." * 20_000, LONG_LABEL):
        with pytest.raises(InvalidArgument, match="…' is not an address"):
            parse_address(f"{host}:1")


@pytest.mark.gate
@given(st.text(st.sampled_from("ab.:[]%,- 1"), max_size=12))
def test_parsing_and_formatting_round_trip(text: str) -> None:
    try:
        address = parse_address(text)
    except InvalidArgument:
        return
    assert parse_address(show_address(address)) == address


@pytest.mark.parametrize("text", ["kv0,[::1],kv2:1", "madkv://kv0,[::1],kv2:1/", "kv0; madkv://[::1]:3777; kv2:1"])
def test_commands_clients_and_servers_share_one_syntax(text: str, monkeypatch: pytest.MonkeyPatch) -> None:
    meant = "kv0:3777,[::1]:3777,kv2:1"
    monkeypatch.setenv("MADKV_ADDRESS", text)
    assert locate(None, text)[0] == locate(None, None)[0] == meant
    with BlockingClient() as client:
        assert list(client._known_addresses.given) == parse_addresses(meant)
    options = Options()
    options.parseOptions(["--managers", text, "--backer", "unused", "--insecure"])
    assert options["managers"] == parse_addresses(meant)


@pytest.mark.parametrize(
    "words",
    [
        "madkv.client --server",
        pytest.param("madkv.cli certificates --refresh", marks=pytest.mark.slow),
        pytest.param("madkv.cli certificates --secret s --join", marks=pytest.mark.slow),
        pytest.param("madkv.cli start --join", marks=pytest.mark.slow),
        pytest.param("madkv.cli start --peers", marks=pytest.mark.slow),
    ],
)
def test_a_lone_host_has_the_default_port_in_other_options(words: str, tmp_path: Path) -> None:
    """The duplicate shows how the list was read, without a connection."""
    command = [sys.executable, "-m", *words.split(), "localhost;madkv://localhost:3777"]
    done = subprocess.run(command, cwd=tmp_path, input="", capture_output=True, text=True, timeout=60)
    assert "localhost:3777 is listed twice" in done.stderr


@pytest.mark.slow
@pytest.mark.parametrize("words", ["start localhost --join x:", "remove localhost --address x:"])
def test_a_lone_host_can_name_a_machine(words: str, tmp_path: Path) -> None:
    """The second address is read last, and ends the command before it connects."""
    command = [sys.executable, "-m", "madkv.cli", *words.split()]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=60)
    assert "'x:' is not an address" in done.stderr


def test_a_refused_ipv6_address_gets_an_example_with_brackets() -> None:
    with pytest.raises(InvalidArgument, match=r"such as \[::1\]:3777"):
        parse_address("fd00::1:3777")


def test_loopback_is_decided_by_the_address_and_not_by_its_spelling() -> None:
    assert all(map(is_loopback, ("localhost", "127.0.0.1", "127.8.9.1", "::1", "0:0:0:0:0:0:0:1")))
    assert not any(map(is_loopback, ("127.example.org", "127.0.0.1.example.org", "localhost.example.org", "::", "")))
