"""`utils::ycsb`, against a local web server."""

import io
import tarfile
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from tools.course import ycsb

pytestmark = pytest.mark.slow


def archive(*names: str) -> bytes:
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w:gz") as tar:
        for name in names:
            entry = tarfile.TarInfo(name)
            entry.size = 5
            tar.addfile(entry, io.BytesIO(b"hello"))
    return packed.getvalue()


@pytest.fixture
def release() -> Iterator[str]:
    good = archive("ycsb-0.17.0/bin/ycsb", "ycsb-0.17.0/workloads/workloada")
    bodies = {
        "/good": good,
        "/cut": good[: len(good) // 2],
        "/other": archive("something/else"),
        "/outside": archive("ycsb-0.17.0/bin/ycsb", "../outside"),
        "/page": b"<html>log in first</html>",
    }

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            body = bodies.get(self.path)
            self.send_response(200 if body is not None else 404)
            self.end_headers()
            self.wfile.write(body or b"")

        def log_message(self, format: str, *args: object) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()
        thread.join()


def fetch(monkeypatch: pytest.MonkeyPatch, root: Path, url: str) -> int:
    monkeypatch.setattr(ycsb, "checkout", lambda: root)
    monkeypatch.setenv("MADKV_YCSB_URL", url)
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    return ycsb.main()


def test_ycsb_is_fetched_once(tmp_path: Path, release: str, monkeypatch: pytest.MonkeyPatch) -> None:
    assert fetch(monkeypatch, tmp_path, f"{release}/good") == 0
    assert (tmp_path / "ycsb" / "bin" / "ycsb").read_text() == "hello"
    assert fetch(monkeypatch, tmp_path, f"{release}/missing") == 0
    assert [path.name for path in tmp_path.iterdir()] == ["ycsb"]


def test_a_refused_archive_leaves_nothing_behind(tmp_path: Path, release: str, monkeypatch: pytest.MonkeyPatch) -> None:
    root = tmp_path / "root"
    root.mkdir()
    assert fetch(monkeypatch, root, f"{release}/outside") == 1
    assert not list(root.iterdir()) and not (tmp_path / "outside").exists()
    assert fetch(monkeypatch, root, f"{release}/good") == 0
    assert (root / "ycsb" / "bin" / "ycsb").read_text() == "hello"


@pytest.mark.parametrize("path", ["/cut", "/other", "/outside", "/page", "/missing", None])
def test_a_failed_ycsb_download_leaves_nothing_behind(
    tmp_path: Path,
    release: str,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    path: str | None,
) -> None:
    root = tmp_path / "root"
    root.mkdir()
    assert fetch(monkeypatch, root, f"{release}{path}" if path else "http://127.0.0.1:1/nobody-here") == 1
    announced, *error = capsys.readouterr().err.splitlines()
    assert announced.startswith("fetching") and len(error) == 1
    assert list(root.iterdir()) == [] and not (tmp_path / "outside").exists()
