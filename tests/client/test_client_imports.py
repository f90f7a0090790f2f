"""No client method imports a module, and a fork waits for the imports that remain."""

import ast
from pathlib import Path

import pytest

from tests.certified import Certificates
from tests.client.test_client_lifetime import run_bare
from tests.processes import ROOT, ServerProcess
from tests.test_imports import imports, loaded_by

EVERY_METHOD = """
import madkv
Client, used = madkv.{client}, set()
store = Client(address.replace("127.0.0.1", "localhost"), tls=eval({tls!r}))
unreachable = Client("127.0.0.1:1", **({{}} if {is_async} else {{"timeout": 0.01}}))
async def call(name, *arguments, of=store, **options):
    used.add(name)
    result = getattr(of, name)(*arguments, **options)
    return await result if hasattr(result, "__await__") else result
async def main():
    before = set(sys.modules)
    for name, *arguments in [
        ("put", b"i", b"1"), ("put", b"i", b"1", 60), ("swap", b"i", b"2"), ("add", b"i"), ("get", b"i"),
        ("compare_and_swap", b"i", b"3", b"4"), ("get_many", [b"i", b"j"]), ("scan", b"i", b"j"), ("lock_holder", b"l"),
        ("transact", lambda txn: txn.put(b"j", b"")),
    ]:
        await call(name, *arguments)
    for name in "pairs", "watch":
        await call("__anext__" if {is_async} else "__next__", of=await call(name, prefix=b"i"))
    for name, *arguments in [("lock", b"l"), ("semaphore", b"s", 2), ("lease",), ("live_copy", b"i", b"j")]:
        await call("__aenter__" if {is_async} else "__enter__", of=(held := await call(name, *arguments)))
        await call("__aexit__" if {is_async} else "__exit__", None, None, None, of=held)
    await call("delete", b"i"), await call("delete_range", b"i", b"j"), await call("close")
    if not {is_async}:
        try:
            unreachable.get(b"i")
        except madkv.TimedOut:
            pass
    assert set(sys.modules) == before, set(sys.modules) - before
    assert not (unused := {{name for name in dir(Client) if name[0] != "_"}} - used), unused
sys.modules["logging"].disable()
if {is_async}:
    sys.modules["asyncio"].run(main())
else:
    next(main().__await__(), None)
"""


@pytest.mark.ci
@pytest.mark.parametrize("client", ["BlockingClient", "AsyncClient"])
def test_no_method_imports_a_module(server: ServerProcess, tmp_path: Path, client: str) -> None:
    certificates = Certificates(tmp_path, ["s0"])
    files = certificates.of("client")
    tls = f"madkv.TLSFiles{files.ca, files.certificate, files.key}"
    run_bare(server, EVERY_METHOD.format(client=client, is_async=client == "AsyncClient", tls="None"))
    with ServerProcess(*certificates.words("s0")) as secure:
        run_bare(secure, EVERY_METHOD.format(client=client, is_async=client == "AsyncClient", tls=tls))


def test_the_imports_inside_functions_are_loaded_with_the_client() -> None:
    """This covers the paths that only contention or failures reach. The exceptions run under IMPORT_LOCK."""
    late = {
        (path.stem, module)
        for path in (ROOT / "madkv/client").rglob("*.py")
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
        for module in imports(ast.unparse(node))
        if path.stem not in ("__main__", "api", "certificates", "connector")  # the line client, and constructors
    }
    for client in "blocking", "aio":
        loaded = loaded_by(f"madkv.client.{client}")
        assert {each for each in late if each[1] not in loaded} <= {("blocking", "asyncio")}


@pytest.mark.ci
@pytest.mark.parametrize(
    ("module", "use"),
    [
        ("ssl", "BlockingClient(address, tls=TLSFiles(*files))"),
        ("asyncio.streams", "BlockingClient(address, notice=notice)._process_state._notice(''), noticed.acquire()"),
    ],
    ids=["constructor", "callback"],
)
def test_a_fork_waits_for_another_threads_import(server: ServerProcess, tmp_path: Path, module: str, use: str) -> None:
    files = Certificates(tmp_path, []).of("client")
    program = f"""
from madkv import BlockingClient, TLSFiles
files = {files.ca, files.certificate, files.key}
importing, forking, noticed = threading.Event(), threading.Event(), threading.Semaphore(0)
async def notice(line):
    noticed.release()
def pause(frame, *_):
    if frame.f_globals.get("__name__") == "{module}" and not forking.is_set():
        importing.set(), forking.wait()
threading.settrace(pause)
threading.Thread(target=lambda: ({use})).start()
importing.wait()
os.register_at_fork(before=forking.set)
if not os.fork():
    signal.alarm(30)
    noticed = threading.Semaphore(0)
    {use}
    os._exit(0)
assert os.wait()[1] == 0
"""
    run_bare(server, program)
