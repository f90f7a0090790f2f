"""The pytest fixtures that MadKV provides to applications."""

import subprocess
import sys
from pathlib import Path

from tests.processes import ROOT

PROGRAM = """
import asyncio

import pytest

from madkv.client.aio import AsyncClient


@pytest.mark.parametrize("number", range(20))
def test_it_is_empty(madkv_store, number):
    assert madkv_store.scan(b"", b"z") == []
    madkv_store.put(b"key", b"value")
    madkv_store.lock(b"lock").acquire()


def test_another_client(madkv_store, madkv_address):
    async def get():
        async with AsyncClient(madkv_address) as store:
            return await store.get(b"key")

    madkv_store.put(b"key", b"value")
    assert asyncio.run(get()) == b"value"
"""


def test_each_test_gets_an_empty_store(tmp_path: Path) -> None:
    (tmp_path / "test_program.py").write_text(PROGRAM)
    plugin = ["-p", "no:madkv", "-p", "madkv.pytest_plugin"]  # this checkout may have been installed without it
    command = [sys.executable, "-m", "pytest", "-p", "no:cacheprovider", *plugin, "--rootdir", tmp_path, tmp_path]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=120, check=False)
    assert "21 passed" in done.stdout, done.stdout + done.stderr
    shown = subprocess.run([*command, "--fixtures"], cwd=ROOT, capture_output=True, text=True, timeout=120, check=False)
    assert "A client of an empty MadKV store." in shown.stdout
