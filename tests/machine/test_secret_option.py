"""`--secret` from a file or stdin, which keeps it out of process lists and shell history."""

import os

import pytest

from madkv.cli import _parser
from madkv.pki.machine_certificates import read_shared_secret


@pytest.mark.parametrize("command", ["start", "certificates"])
@pytest.mark.parametrize("text", ["1abc\n", "\r\n \n1abc", "madkv certificates --join kv0:3777 --secret 1abc\r\n"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be"])
def test_the_secret_comes_from_a_file_or_stdin(command, text, encoding, tmp_path):
    (path := tmp_path / "secret").write_text(text, encoding)
    assert _parser().parse_args([command, "--secret", f"@{path}"]).secret == "1abc"
    stdin = os.dup(0)
    try:
        with path.open() as file:
            os.dup2(file.fileno(), 0)
        assert _parser().parse_args([command, "--secret", "-"]).secret == "1abc"
    finally:
        os.dup2(stdin, 0)
        os.close(stdin)


@pytest.mark.parametrize(("name", "why"), [("empty", "does not start with a secret"), ("missing", "cannot read")])
def test_a_missing_secret_is_a_usage_error(name, why, tmp_path, capsys):
    (tmp_path / "empty").touch()
    with pytest.raises(SystemExit):
        _parser().parse_args(["start", "--secret", f"@{tmp_path / name}"])
    assert why in capsys.readouterr().err


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_byte_order_mark_stays_in_a_shared_secret_with_a_warning(encoding, tmp_path, capfd):
    (path := tmp_path / "secret").write_text("a" * 64, encoding)
    assert read_shared_secret(path).encode("latin-1") == path.read_bytes()
    assert ("byte-order mark" in capfd.readouterr().err) == (encoding != "utf-8")


@pytest.mark.parametrize("data", [("é" * 32).encode(), ("a" * 32).encode("utf-16-le"), bytes(range(128, 200))], ids=len)
def test_a_shared_secret_is_the_bytes_of_its_file(data, tmp_path):
    (path := tmp_path / "secret").write_bytes(data + b"\r\n")
    assert read_shared_secret(path).encode("latin-1") == data
