"""Commands refuse options whose meaning is in doubt."""

import pytest

from madkv import cli


@pytest.fixture(autouse=True)
def nothing_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cli, "_run", lambda options: 0)


def refusal(words: str, capsys: pytest.CaptureFixture[str]) -> str:
    with pytest.raises(SystemExit, match="2"):
        cli.main(words.split())
    return capsys.readouterr().err.splitlines()[-1]


@pytest.mark.parametrize(
    "words",
    [
        "delete --prefix a --prefix b",
        "delete --all --address a:1 --server b:1",
        "put k v --seconds 60 --seconds 1",
        "shell a:1 --address b:1",
        "restore file --address a:1 --managers b:1",
        "remove c:1 --dir a --dir b",
        "access --prune a --prune",
        "start --alone --dir a --dir b",
        "cluster down --root a --root b",
    ],
)
def test_an_option_with_two_values_is_refused(words: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert "is given with two values: give one" in refusal(words, capsys)


def test_the_advice_is_the_same_on_a_colour_terminal(monkeypatch, capsys) -> None:
    monkeypatch.setenv("PYTHON_COLORS", "1")
    assert refusal("put k v --sec 5", capsys).endswith("; write the option in full: --seconds")


@pytest.mark.parametrize("words", ["delete --all --address a:1 --address a:1", "start --tls-name a --tls-name b"])
def test_an_option_may_repeat_its_value_or_add_to_a_list(words: str) -> None:
    assert cli.main(words.split()) == 0


@pytest.mark.parametrize(
    ("words", "in_full"),
    [
        ("start --al", "--alone or --allow-partial-transactions"),
        ("status --man=a:1", "--managers"),
        ("delete k --time 1", "--timeout"),
        ("cluster down --ke", "--keep"),
    ],
)
def test_an_abbreviated_option_is_refused_with_its_full_name(
    words: str, in_full: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert refusal(words, capsys).endswith(f"; write the option in full: {in_full}")


@pytest.mark.parametrize(
    "words",
    ["put k -hQ3", "get -hQ3", "put k -h", "delete a -h b", "watch -hx", "lock x df -h", "lock x du -hs", "backup -ho"],
)
def test_an_argument_is_not_taken_for_a_request_for_help(words: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert "write -- before an argument that starts with a dash" in refusal(words, capsys)


@pytest.mark.parametrize("words", ["-h", "put -h", "put k --help", "cluster up -h", "start --secure -h"])
def test_help_can_be_asked_for(words: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit, match="0"):
        cli.main(words.split())
    assert capsys.readouterr().out.startswith("usage:")


@pytest.mark.parametrize("words", ["start --dir=", "get k --dir=", "start --tls-ca= --tls-cert= --tls-key="])
def test_an_empty_path_is_refused(words: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert refusal(words, capsys).endswith("the path is empty")
