"""Replaced certificate files are reloaded without a signal, however a tool writes them."""

import pytest
from twisted.internet.task import Clock

from madkv.runtime.certificate_watch import CertificateWatch
from madkv.tls import TLSFiles

NAMES = "ca", "certificate", "key"


class Watched:
    """Files as Kubernetes mounts them: links into a directory that is itself a link."""

    def __init__(self, root):
        self.root, self.clock, self.loaded, self.is_usable = root, Clock(), [], True
        self.swap("first")
        for name in NAMES:
            (root / name).symlink_to(f"..data/{name}")
        self.watch = CertificateWatch(self.clock, TLSFiles(*(str(root / name) for name in NAMES)), self.reload)

    def swap(self, text):
        (self.root / text).mkdir()
        for name in NAMES:
            (self.root / text / name).write_text(text)
        (self.root / "..new").symlink_to(text)
        (self.root / "..new").rename(self.root / "..data")

    def reload(self):
        self.loaded.append([(self.root / name).read_text() for name in NAMES[1:]])
        return self.is_usable

    def wait(self, seconds):
        self.clock.pump([1] * seconds)


@pytest.fixture
def files(tmp_path):
    watched = Watched(tmp_path)
    watched.watch.startService()
    yield watched
    watched.watch.stopService()


def test_a_swapped_directory_is_loaded_once(files):
    files.wait(5)
    assert files.loaded == []
    files.swap("other")
    files.wait(60)
    assert files.loaded == [["other", "other"]]


def test_files_that_are_written_in_turn_are_loaded_together(files):
    for name in ("key", "certificate"):
        (files.root / name).write_text("second")
        files.wait(1)
    files.wait(60)
    assert files.loaded == [["second", "second"]]


def test_refused_files_are_retried_with_backoff_and_at_once_after_a_change(files):
    files.is_usable = False
    files.swap("early")
    files.wait(100)
    assert len(files.loaded) == 6
    files.is_usable = True
    files.swap("valid")
    files.wait(2)
    assert files.loaded[6:] == [["valid", "valid"]]
