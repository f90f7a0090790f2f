"""`--secret` from a file or stdin, which keeps it out of process lists and shell history."""

import os

import pytest

from madkv.cli import _parser


@pytest.mark.parametrize("command", ["start", "certificates"])
@pytest.mark.parametrize("text", ["1abc\n", "madkv certificates --join kv0:3777 --secret 1abc\r\n"])
def test_the_secret_comes_from_a_file_or_stdin(command, text, tmp_path):
    (path := tmp_path / "secret").write_text(text)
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
