"""Commands refuse input beyond their limits in one line, under a memory cap of 256 MiB."""

import os
import re
import resource
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from madkv.errors import Rejected
from madkv.limits import MIB, VALUE_BYTES_MAX
from madkv.pki import invitations
from madkv.shell.jsonl import STRING_CHARACTERS_MAX
from madkv.shell.prompt import LINE_CHARACTERS_MAX
from tests.files import copy_directory
from tests.needs import need_linux
from tests.processes import COMMAND_SECONDS_MAX, ROOT, StoreProcess, free_address, madkv_command
from tools.harness import forking

ENDLESS = "/dev/zero"
WIDE = "\N{GRINNING FACE}"
"""One such character makes Python store a whole string with four bytes per character."""


@pytest.fixture(scope="module")
def store(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """The data directory of a running store with TLS."""
    directory = tmp_path_factory.mktemp("oversized") / "data"
    with StoreProcess(directory, "--secure"):
        yield directory


@pytest.fixture(scope="module")
def stopped(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The data directory of a stopped store with TLS."""
    directory = tmp_path_factory.mktemp("oversized") / "data"
    with StoreProcess(directory, "--secure"):
        return directory


def capped(*words: str | Path, stdin: str | Path = ENDLESS) -> subprocess.CompletedProcess[str]:
    need_linux("a limit on memory that can be this low")
    with open(stdin, "rb") as file:
        return forking.run(
            madkv_command(*words),
            stdin=file,
            capture_output=True,
            text=True,
            cwd=ROOT,
            timeout=COMMAND_SECONDS_MAX,
            preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_DATA, (256 * MIB, 256 * MIB)),
        )


def refusal(*words: str | Path, stdin: str | Path = ENDLESS) -> str:
    done = capped(*words, stdin=stdin)
    lines = re.sub(r"\Ausage: .*\n( .*\n)*", "", done.stderr).splitlines()
    assert done.returncode in (1, 2) and len(lines) == 1 and len(lines[0]) < 500, done.stderr[-2000:]
    return lines[0]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "why"),
    [
        ("allow web --cert {endless} --dir {store}", "larger than 4 MiB"),
        ("get key --tls-ca {endless} --tls-cert {endless} --tls-key {endless} --dir {store}", "larger than 4 MiB"),
        ("start {address} --dir {new} --tls-ca {endless} --tls-cert {endless} --tls-key {endless}", "larger than"),
        ("start {address} --dir {new} --new --secret-file {endless}", "32 to 4096 random characters"),
        ("start {address} --dir {new} --partitions 2 --like {endless}", "is not a file"),
        ("certificates --dir {new} --join {address} --secret -", "--secret is incomplete"),
        ("access --load {endless} --dir {store}", "more than 16 MiB"),
        ("put key --dir {store}", "a value has at most"),
        ("import --dir {store}", "this is not text"),
        ("shell --dir {store}", "line 1: a line has at most 6,291,456 characters"),
    ],
)
def test_an_endless_file_is_refused(command: str, why: str, store: Path, tmp_path: Path) -> None:
    places = {"endless": ENDLESS, "store": store, "new": tmp_path / "new", "address": free_address()}
    assert why in refusal(*(word.format(**places) for word in command.split()))


@pytest.mark.gate
@pytest.mark.parametrize(
    ("name", "command"),
    [
        ("MACHINE", "start"),
        ("MACHINE", "get key"),
        ("ADDRESSES", "invite"),
        ("JOINING", "start"),
        ("s0.0/IDENTITY", "start"),
        ("tls/ca.pem", "invite"),
        ("tls/ca.key", "start"),
        ("tls/client.key", "start"),
    ],
)
def test_a_huge_record_in_a_data_directory_is_refused(name: str, command: str, stopped: Path, tmp_path: Path) -> None:
    directory = copy_directory(stopped, tmp_path / "data")
    with (directory / name).open("ab") as file:
        file.truncate(1 << 30)
    why = refusal(*command.split(), "--dir", directory)
    assert name in why and "larger than 4 MiB" in why


@pytest.mark.slow
def test_a_refresh_refuses_a_huge_certificate(stopped: Path, tmp_path: Path) -> None:
    directory = shutil.copytree(stopped / "tls", tmp_path / "tls", ignore=shutil.ignore_patterns("ca.key"))
    os.truncate(directory / "client.pem", 1 << 30)
    assert "larger than 4 MiB" in refusal("certificates", "--refresh", free_address(), "--dir", directory)


def test_no_module_reads_a_whole_file_without_a_limit() -> None:
    """The exceptions read only the kernel's files or MadKV's own."""
    allowed = {
        "system/os_errors.py",
        "system/ports.py",
        "system/processes.py",
        "storage/files.py",
        "monitor/service.py",
    }
    allowed |= {"system/memory.py", "shell/descendants.py", "storage/memory_map.py"}
    package = ROOT / "madkv"
    found = {
        str(path.relative_to(package))
        for path in package.rglob("*.py")
        if re.search(r"\.read_text\(|\.read_bytes\(|\bfile\.read\(\)", path.read_text())
    }
    assert found <= allowed, "use madkv.system.small_files"


@pytest.mark.parametrize("content", [b"", b"[" * 100_000, b"{}", b" " * 5 * MIB], ids=len)
def test_a_damaged_invitation_is_refused(content: bytes, tmp_path: Path) -> None:
    (tmp_path / "invitation").write_bytes(content)
    with pytest.raises(Rejected, match="cannot be read: run `madkv invite`"):
        invitations.Invitation.read(tmp_path / "invitation")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "pieces", "why"),
    [
        ("access --load /dev/stdin", [("[", 1), ("{},", 5 * MIB), ("0]", 1)], "more than 500,000 values"),
        ("access --load /dev/stdin", [(f'["{WIDE}', 1), ("x", 15 * MIB), ('"]', 1)], "is not a dict"),
        ("import", [("{", 1), (f'"a": "{WIDE}%s",', 16)], "a value has at most"),
        ("import", [("{", 1), (f'"{WIDE}%s": "",', 16)], "a key has at most"),
        ("import", [("{", 1), (f'"a": "{WIDE}{"x" * (STRING_CHARACTERS_MAX - 1)}",', 32)], "a value has at most"),
        ("shell", [("get", 1), (" ab", LINE_CHARACTERS_MAX // 3 - 2), ("\n", 1)], "at most 100,000 words"),
        ("shell", [("put a '", 1), (WIDE, LINE_CHARACTERS_MAX - 10), ("'\n", 1)], "a value has at most"),
        ("shell", [(WIDE, LINE_CHARACTERS_MAX - 1), ("\n", 1)], "no command"),
        ("shell", [("scan a b --limit ", 1), ("9", 5000)], "usage: scan"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_input_that_is_costly_to_parse_is_refused(
    command: str, pieces: list[tuple[str, int]], why: str, store: Path, tmp_path: Path
) -> None:
    path = tmp_path / "input"
    path.write_text("".join(text.replace("%s", "x" * 5 * MIB) * count for text, count in pieces))
    assert why in refusal(*command.split(), "--dir", store, stdin=path)
    path.unlink()


@pytest.mark.slow
def test_the_shell_takes_the_longest_values_with_an_escape_for_every_byte(store: Path, tmp_path: Path) -> None:
    value = "\\ " * (VALUE_BYTES_MAX - 1) + "."
    (tmp_path / "script").write_text(f"put long {value}\nswap long short\n")
    done = capped("shell", "--dir", store, stdin=tmp_path / "script")
    assert (done.stdout, done.stderr) == (f'new\n"{" " * (VALUE_BYTES_MAX - 1)}."\n\n', "")
