"""Declared programs, without a store: the option, the secret, and what a declaration does to the rights table."""

import codecs
import json
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.asymmetric import ec

from madkv.errors import InvalidArgument, Rejected
from madkv.model.node_id import parse_node
from madkv.model.rights import Row, Table
from madkv.model.status import Status
from madkv.operate.security import declare, rights, rights_file
from madkv.operate.security.declare import declared, difference, is_reported_by_all, refusal
from madkv.operate.security.prune import pruned
from madkv.pki.declarations import MACHINE, PROGRAM, ProgramSecret, read_declarations, read_secret

SECRET = "0123456789abcdef" * 4
KEY, OTHER_KEY = b"k" * 16, b"o" * 16
WEB, WIDER = Row(write=(b"web/",)), Row(write=(b"",))
CLOSED = Table(is_closed=True, lists_keys=True)
WITH_WEB = declared("web", WEB, KEY, CLOSED)


@pytest.mark.parametrize(
    "data",
    [
        f"{SECRET}\n".encode(),
        f" {SECRET}\r\n\r\n".encode(),
        f"{SECRET[:40]}\r\n{SECRET[40:]}\r\n".encode(),
        f"{SECRET}\r\n".encode("utf-8-sig"),
        f"{SECRET}\r\n".encode("utf-16"),
        f"\ufeff{SECRET}\r\n".encode("utf-16-be"),
        f"{SECRET}\r\n".encode("utf-16-le"),
        f"{SECRET}\r\n".encode("utf-16-be"),
        f"{SECRET}\r\n".encode("utf-32"),
    ],
)
def test_a_secret_is_the_same_however_it_was_saved(tmp_path: Path, data: bytes) -> None:
    (tmp_path / "secret").write_bytes(data)
    assert read_secret(tmp_path / "secret") == SECRET


def test_the_key_of_a_secret_never_changes() -> None:
    assert ProgramSecret.derive(SECRET).key_hash.hex() == "fbcc14edd00e359cc2f998a32b806b3c"


@pytest.mark.parametrize(
    ("data", "secret"),
    [
        (f"é{SECRET}".encode(), f"é{SECRET}"),
        (f"é{SECRET}".encode("utf-16"), f"é{SECRET}"),
        (f"é{SECRET}".encode("latin-1"), f"é{SECRET}"),
        (b"\xc3\xa9\xff\x85\xa0" + SECRET.encode(), f"\xc3\xa9\xff{SECRET}"),
        (b"\xed\xb0\x80" + SECRET.encode(), f"\xed\xb0\x80{SECRET}"),
        (b"\xff\xfe\0\xd8" + SECRET.encode(), f"\xff\xfe\0\xd8{SECRET}"),
        (b"\0" + SECRET.encode(), f"\0{SECRET}"),
        (b"\0a" + b"01" * 32, "a" + "\u3031" * 32),
    ],
    ids=["utf-8", "utf-16", "latin-1", "random", "surrogate", "surrogate-in-utf-16", "odd-length", "like-utf-16"],
)
def test_the_secret_in_any_bytes_never_changes(tmp_path: Path, data: bytes, secret: str) -> None:
    (tmp_path / "secret").write_bytes(data)
    assert read_secret(tmp_path / "secret") == secret


def test_a_proof_holds_only_for_its_secret_its_role_and_all_three_keys() -> None:
    secret = ProgramSecret.derive(SECRET)
    other, *keys = (ec.generate_private_key(ec.SECP256R1()).public_key() for _ in range(4))
    proof = secret.proof(PROGRAM, keys)
    assert secret.is_proved(proof, PROGRAM, keys)
    assert not ProgramSecret.derive(SECRET + "0").is_proved(proof, PROGRAM, keys)
    assert not secret.is_proved(proof, MACHINE, keys)
    assert not any(secret.is_proved(part, PROGRAM, keys) for part in (b"", proof[:-1]))
    for place in range(3):
        assert not secret.is_proved(proof, PROGRAM, [*keys[:place], other, *keys[place + 1 :]])


def test_a_declaration_has_several_prefixes_or_an_empty_one(tmp_path: Path) -> None:
    (tmp_path / "a").write_text(SECRET)
    (tmp_path / "b").write_bytes(bytes(range(128, 200)))
    options = [f"web,write=w/,read=a=b,write=v/, secret-file={tmp_path}/a", f"backup,read-all,secret-file={tmp_path}/b"]
    assert [(each.name, each.rights) for each in read_declarations(options, None)] == [
        ("web", Row((b"a=b",), (b"v/", b"w/"))),
        ("backup", Row((b"",), ())),
    ]


@pytest.mark.parametrize(
    ("options", "why"),
    [
        ("web,secret-file=a", "--program web: it needs read=PREFIX or write=PREFIX"),
        ("web,write=,secret-file=a", "the prefix after write= is empty; for all keys, write write-all"),
        ("web,write=web/,read=,secret-file=a", "the prefix after read= is empty; for all keys, write read-all"),
        ("web,write=web/", "it needs one secret-file"),
        ("web,write=web/,secret-file=a,secret-file=b", "it needs one secret-file"),
        ("web,write=a,b,secret-file=a", "'b' is not understood.*no comma in a prefix"),
        (f"web,write-all,secret={SECRET}", "^[^0]*'secret=' is not understood[^0]*$"),
        ("write=web/,secret-file=a", "is not a name"),
        ("web,write-all,secret-file=missing", "cannot read the secret.*missing"),
        ("web,write-all,secret-file=short", "short must contain 32 to 4096 random characters"),
        ("web,write-all,secret-file=/dev/zero", "larger than"),
        ("web,write-all,secret-file=a web,read-all,secret-file=short", "declared twice"),
        ("web,write-all,secret-file=a api,read-all,secret-file=copy", "the same secret as program web"),
        ("web,write-all,secret-file=store_copy", "the same secret as the store"),
    ],
)
def test_a_wrong_declaration_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, options: str, why: str):
    monkeypatch.chdir(tmp_path)
    for name, text in {
        "a": SECRET,
        "copy": f"{SECRET}\n",
        "short": f"{SECRET[:31]}\r\n",
        "store_copy": "s" * 32,
    }.items():
        Path(name).write_text(text)
    Path("store").write_bytes(codecs.BOM_UTF8 + b"s" * 32)
    with pytest.raises(InvalidArgument, match=why):
        read_declarations(options.split(), Path("store"))


def test_the_first_declaration_sets_the_rights_and_keeps_the_keys_of_an_invited_program() -> None:
    assert WITH_WEB.programs == {"web": Row(write=(b"web/",), keys=frozenset([KEY]))}
    invited = declared("web", WEB, KEY, rights.allowed("web", WIDER, [OTHER_KEY], CLOSED))
    assert invited.programs == {"web": Row(write=(b"web/",), keys=frozenset([KEY, OTHER_KEY]))}
    assert refusal("web", KEY, WITH_WEB) == refusal("web", KEY, invited) == ""


@pytest.mark.parametrize("narrower", [Row(write=(b"web/a/",)), Row(read=(b"web/",))])
def test_a_narrower_declaration_applies_at_once_and_the_old_one_does_not_undo_it(narrower: Row) -> None:
    table = declared("web", narrower, KEY, WITH_WEB)
    assert table.programs["web"] == Row(narrower.read, narrower.write, frozenset([KEY]))
    assert declared("web", WEB, KEY, table) == table
    assert declared("web", narrower, OTHER_KEY, WITH_WEB) == WITH_WEB


@pytest.mark.parametrize("other", [WIDER, Row(write=(b"shop/",)), Row((b"config/",), (b"web/a/",))])
def test_a_declaration_that_adds_rights_applies_once_all_machines_agree(other: Row) -> None:
    assert declared("web", other, KEY, WITH_WEB) == WITH_WEB
    agreed = declared("web", other, KEY, WITH_WEB, is_agreed=True)
    assert agreed.programs["web"] == Row(other.read, other.write, frozenset([KEY]))
    revoked = rights.revoked("web", WITH_WEB)
    assert declared("web", other, KEY, revoked, is_agreed=True) == revoked


def test_machines_agree_only_if_all_respond_and_declare_the_same(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    (tmp_path / "a").write_text(SECRET)
    options = (f"web,{given},secret-file={tmp_path}/a" for given in ("write=web/", "write=shop/", "write-all"))
    programs = [read_declarations([each], None)[0] for each in options]
    table = declared("web", WEB, programs[0].secret.key_hash, CLOSED)
    in_force, line, other = (difference(each, table) for each in programs)
    assert in_force == "" and "shop/" not in line
    monkeypatch.setattr(declare, "machines_in", lambda statuses: {"m.0": "", "m.1": ""})

    def agrees_with(second: Status | None) -> bool:
        return is_reported_by_all(line, {parse_node("m.0"): {"declarations": [line]}, parse_node("m.1"): second})

    assert agrees_with({"declarations": [line]})
    assert not any(map(agrees_with, (None, {}, {"declarations": [other]})))


def test_no_declaration_undoes_a_revocation() -> None:
    revoked = rights.revoked("web", WITH_WEB)
    for table in (revoked, rights.allowed("web", WEB, [], revoked), rights.without_keys("web", [KEY], WITH_WEB)):
        assert declared("web", WEB, KEY, table) == declared("renamed", WEB, KEY, table) == table
        assert "was revoked" in refusal("web", KEY, table)
        assert "has the secret with which web was declared" in refusal("renamed", KEY, table)
    early = declared("web", WEB, KEY, rights.revoked("web", Table(lists_keys=True)))
    assert early.programs["web"] == Row(revocations=1) and early.prunable == []


def test_the_first_of_two_secrets_for_a_name_counts() -> None:
    assert declared("web", WEB, OTHER_KEY, WITH_WEB) == WITH_WEB
    assert "first declared with another secret" in refusal("web", OTHER_KEY, WITH_WEB)


def test_the_row_of_a_declared_program_is_not_deleted() -> None:
    table = rights.revoked("web", rights.revoked("invited", rights.allowed("invited", WEB, [], WITH_WEB)))
    assert pruned(table, table.prunable, []).revoked == ["web"]
    with pytest.raises(Rejected, match="web was declared"):
        pruned(table, ["web"], [])


def test_declarations_are_encoded_as_ordinary_rows_without_rights() -> None:
    table = rights.revoked("declared:odd", rights.allowed("declared:odd", WEB, [KEY], WITH_WEB))
    assert Table.decode(table.encode()) == table
    fields = json.loads(table.encode())
    assert "declared" not in fields and fields["programs"]["declared:web"] == [[], [], [KEY.hex()], 0]


def test_loading_saved_rights_restores_revocations_and_keeps_later_declarations(tmp_path: Path) -> None:
    def loaded(saved: Table, table: Table) -> Table:
        (tmp_path / "rights.json").write_text(json.dumps(rights_file.to_json(saved, [])))
        return rights_file.merged(rights_file.read(tmp_path / "rights.json"), table)

    revoked, earlier = rights.revoked("web", WITH_WEB), rights.allowed("web", WEB, [], CLOSED)
    assert loaded(revoked, WITH_WEB) == loaded(revoked, CLOSED) == loaded(WITH_WEB, revoked) == revoked
    assert loaded(earlier, WITH_WEB) == WITH_WEB
    assert loaded(earlier, revoked) == revoked
    assert loaded(declared("web", WIDER, KEY, CLOSED), WITH_WEB) == WITH_WEB
    assert declared("web", WEB, KEY, loaded(WITH_WEB, CLOSED)) == WITH_WEB
    without_key = rights.without_keys("web", [KEY], WITH_WEB)
    assert loaded(without_key, WITH_WEB) == loaded(without_key, CLOSED) == without_key
