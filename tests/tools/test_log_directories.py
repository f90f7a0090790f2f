"""Log directories on a multi-user host, where other users may have created entries in /tmp."""

import os
from pathlib import Path

import pytest

from tests.needs import need
from tools.common.logs import log_path, logs_of

OTHER_USER = 12345


@pytest.fixture
def usual(tmp_path: Path) -> Path:
    return tmp_path / "madkv-p2"


def own(usual: Path) -> Path:
    return usual.with_name(f"{usual.name}-{os.getuid()}")


def give_away(path: Path) -> None:
    need("root")
    os.lchown(path, OTHER_USER, OTHER_USER)


def test_the_first_user_gets_the_default_directory(usual: Path, capsys: pytest.CaptureFixture[str]) -> None:
    log = usual / "fuzz" / "fuzz-3-no.log"
    for _ in range(2):
        assert log_path(str(log), usual.parent) == log
        assert logs_of("p2", usual.parent) == usual
    assert usual.is_dir()
    assert capsys.readouterr().err == ""


def test_other_log_paths_are_unchanged(tmp_path: Path) -> None:
    assert log_path("some.log", tmp_path) == Path("some.log")
    assert not list(tmp_path.iterdir())


def test_another_user_gets_a_separate_directory(usual: Path, capsys: pytest.CaptureFixture[str]) -> None:
    usual.mkdir()
    give_away(usual)
    assert log_path(str(usual / "bench" / "b.log"), usual.parent) == own(usual) / "bench" / "b.log"
    said = capsys.readouterr().err
    assert said == f"madkv: {usual} belongs to another user: the logs are in {own(usual)}\n"
    assert logs_of("p2", usual.parent) == own(usual), "the report finds them again"


def test_links_of_other_users_are_not_followed(usual: Path, tmp_path: Path) -> None:
    mine = tmp_path / "mine"
    mine.mkdir()
    usual.symlink_to(mine)
    assert logs_of("p2", tmp_path) == usual, "the user's own link is followed"
    give_away(usual)
    assert logs_of("p2", tmp_path) == own(usual)
    own(usual).rmdir()
    own(usual).symlink_to(mine)
    give_away(own(usual))
    with pytest.raises(OSError, match="choose another with log="):
        logs_of("p2", tmp_path)


def test_a_non_directory_is_not_used(usual: Path) -> None:
    usual.write_text("")
    assert logs_of("p2", usual.parent) == own(usual)
    own(usual).rmdir()
    own(usual).symlink_to("nowhere")
    with pytest.raises(OSError, match="choose another with log="):
        logs_of("p2", usual.parent)
