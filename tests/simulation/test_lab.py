"""The laboratory: what people can do there, what it tells them, and which files and requests it refuses."""

import json
import os
import signal
import sys
from pathlib import Path

import pytest
from twisted.internet.testing import StringTransport

from madkv.raft.log import RaftLog
from tests.monitor.browser import CHROMIUM, HOW_TO_GET, START_SECONDS_MAX, Browser
from tests.processes import Process
from tools.lab.__main__ import main
from tools.lab.lab import Lab
from tools.lab.server import BODY_BYTES_MAX, Laboratory, story_of
from tools.lab.session import BadSession, read_session
from tools.lab.view import view_of


class Student:
    """Does things in a laboratory, and looks at it every ten milliseconds."""

    def __init__(self, seed=2, replicas=5):
        self.data = {"version": 1, "seed": seed, "replicas": replicas, "steps": [], "ends": 0}
        self.lab = Lab(self.session)

    @property
    def session(self):
        return read_session(json.dumps(self.data).encode())

    @property
    def replicas(self):
        return view_of(self.lab)["replicas"]

    @property
    def reasons(self):
        return " ".join(view_of(self.lab)["reasons"])

    def do(self, does, **numbers):
        self.data["steps"].append({"at": self.data["ends"], "do": does, **numbers})
        self.lab.go_on(self.session)

    def wait(self, is_so, seconds=10):
        """Let time pass until something is so; return what it is."""
        for _ in range(seconds * 100):
            if found := is_so():
                return found
            self.data["ends"] += 10
            self.lab.go_on(self.session)
        raise AssertionError(f"not within {seconds} s: {view_of(self.lab)}")

    def wait_for_leader(self, *others):
        """Return the number of a replica that leads and has committed an entry."""

        def leader():
            for number, each in enumerate(self.replicas, 1):
                if number not in others and each["role"] == "leader" and each["committed"] == each["log"][-1][0]:
                    return number
            return None

        return self.wait(leader)

    def told(self, call):
        return view_of(self.lab)["calls"][call].partition(": ")[2]


def test_an_entry_of_a_leader_that_is_cut_off_is_replaced():
    student = Student()
    old = student.wait_for_leader()
    others = [number for number in range(1, 6) if number != old]
    for other in others:
        student.do("cut", replica=old, other=other)
    student.do("write", replica=old)
    student.wait(lambda: student.replicas[old - 1]["stable"] == 2)
    assert f"S{old} cannot commit entry 2: only 1 of 5 voters (S{old})" in student.reasons
    new = student.wait_for_leader(old)
    student.do("write", replica=new)
    student.do("write", replica=next(number for number in others if number != new))
    student.wait(lambda: student.told(1) == "done")
    assert student.told(2).endswith("does not lead")
    for other in others:
        student.do("mend", replica=old, other=other)
    student.wait(lambda: student.replicas[old - 1]["pairs"] == [("x", "2")])
    assert student.told(0) == "the leadership was lost before the outcome was known"
    student.do("read", replica=new)
    student.wait(lambda: student.told(3) == "2")


def test_figure_8_by_hand():
    """A majority has an entry of an earlier term, and the laboratory says why it is not committed."""
    student = Student()
    first = student.wait_for_leader()
    second, *others = (number for number in range(1, 6) if number != first)
    for other in others:
        student.do("cut", replica=first, other=other)
    student.do("write", replica=first)
    student.wait(lambda: student.replicas[second - 1]["stable"] == 2)
    student.do("lose power", replica=first)
    student.do("lose power", replica=second)
    for other in others:
        student.do("mend", replica=first, other=other)
    third = student.wait(lambda: next((n for n in others if student.replicas[n - 1]["role"] == "leader"), None))
    for flight in list(student.lab.network.flights.values()):
        student.do("drop", message=flight.number)
    student.wait(lambda: student.replicas[third - 1]["stable"] == 2)
    student.do("lose power", replica=third)
    student.do("restart", replica=first)
    student.do("restart", replica=second)
    student.wait(lambda: "does not commit entry 2, although 3 of 5 voters" in student.reasons)
    assert "it is of term 1, and a leader counts only copies of entries of its own term" in student.reasons


def test_a_disk_that_hangs_and_a_process_that_is_killed():
    student = Student(replicas=3)
    leader = student.wait_for_leader()
    follower = leader % 3 + 1
    student.do("hang disk", replica=follower)
    student.do("write", replica=leader)
    student.wait(lambda: len(student.replicas[follower - 1]["log"]) == 2)
    assert student.replicas[follower - 1]["stable"] == 1
    student.do("crash", replica=follower)
    assert len(student.replicas[follower - 1]["log"]) == 2, "the disk still does what it was told"
    student.do("restart", replica=follower)
    student.do("free disk", replica=follower)
    student.do("time out", replica=follower)
    student.wait(lambda: student.replicas[follower - 1]["committed"] == 2)
    (late,) = [each for each in student.lab.story.events if "does not wait any longer" in each.text]
    assert late.lane.name == f"S{follower}"


def test_a_message_takes_longer():
    student = Student(replicas=3)
    flight = student.wait(lambda: next(iter(student.lab.network.flights.values()), None))
    before = flight.until
    student.do("delay", message=flight.number)
    student.wait(lambda: flight.number not in student.lab.network.flights)
    assert student.lab.world.now >= flight.until == before + 0.2
    assert flight.arrow.arrivals


def test_a_mistake_in_the_code_is_told(monkeypatch):
    """Replicas vote for a candidate whose log lacks a committed entry."""
    monkeypatch.setattr(RaftLog, "is_up_to_date", lambda *_: True)
    student = Student(replicas=3)
    leader = student.wait_for_leader()
    late, other = (number for number in (1, 2, 3) if number != leader)
    for each in (leader, other):
        student.do("cut", replica=late, other=each)
    student.do("write", replica=leader)
    student.wait(lambda: student.told(0) == "done")
    student.do("lose power", replica=leader)
    student.do("mend", replica=late, other=other)
    student.wait(lambda: "the code has a mistake" in student.reasons)
    student.do("read", replica=late)
    assert "Leader Completeness: each new leader has every committed entry" in story_of(student.session)


def test_a_session_in_parts_is_the_same_as_at_once():
    student = Student()
    leader = student.wait_for_leader()
    student.do("write", replica=leader)
    student.do("lose power", replica=leader)
    student.wait_for_leader(leader)
    assert view_of(student.lab) == view_of(Lab(student.session))
    assert story_of(student.session) == story_of(student.session)
    runner, whole = Laboratory(b"null"), student.session
    last = runner.view(whole)
    student.data |= {"steps": [], "ends": 100}
    assert json.loads(runner.view(student.session))["now"] == 100, "back"
    assert runner.view(whole) == last


GOOD = {"version": 1, "seed": 1, "replicas": 3, "steps": [], "ends": 1000}


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("<html>", "it is not JSON"),
        ("[" * 100_000, "it is not JSON"),
        ("[]", "it has no steps"),
        (GOOD | {"version": 2}, "another version"),
        (GOOD | {"replicas": 100}, "`replicas` must be an integer from 1 to 7"),
        (GOOD | {"seed": True}, "`seed` must be an integer"),
        (GOOD | {"ends": 10**9}, "`ends` must be"),
        (GOOD | {"steps": {}}, "steps must be a list"),
        (GOOD | {"steps": [{}] * 2001}, "at most 2000"),
        (GOOD | {"steps": ["crash"]}, "step 1: `do` must be one of: crash"),
        (GOOD | {"steps": [{"do": "run", "at": 1}]}, "step 1: `do` must be one of"),
        (
            GOOD | {"steps": [{"do": "crash", "at": 1, "replica": 4}]},
            "step 1: `replica` must be an integer from 1 to 3",
        ),
        (GOOD | {"steps": [{"do": "cut", "at": 1, "replica": 2, "other": 2}]}, "two different ends"),
        (GOOD | {"steps": [{"do": "crash", "at": at, "replica": at} for at in (2, 1)]}, "step 2: `at` must be"),
        (GOOD | {"steps": [{"do": "restart", "at": 1, "replica": 1}]}, "step 1, restart: S1 runs"),
        (GOOD | {"steps": [{"do": "crash", "at": at, "replica": 1} for at in (1, 2)]}, "crash: S1 does not run"),
        (GOOD | {"steps": [{"do": "mend", "at": 1, "replica": 1, "other": 2}]}, "this link works"),
        (GOOD | {"steps": [{"do": "drop", "at": 1, "message": 99}]}, "message 99 is not on its way"),
    ],
)
def test_a_broken_session_is_refused_with_the_reason(text, why):
    with pytest.raises(BadSession, match=why):
        Lab(read_session((text if isinstance(text, str) else json.dumps(text)).encode()))


def test_the_command_refuses_what_it_cannot_use(tmp_path, capsys):
    broken = tmp_path / "picture.png"
    broken.write_bytes(b"\x89PNG")
    for words, why in (([str(broken)], "picture.png: this is not a session"), (["port=65536"], "0 to 65535")):
        with pytest.raises(SystemExit):
            main(words)
        assert why in capsys.readouterr().err


def answer_to(*lines, body=b""):
    """Return the answer of the server to a request."""
    protocol = Laboratory(b"null").buildProtocol(None)
    transport = StringTransport()
    protocol.makeConnection(transport)
    protocol.dataReceived("\r\n".join([*lines, f"Content-Length: {len(body)}", "", ""]).encode() + body)
    protocol.connectionLost(None)
    return transport.value().decode()


FORM = "Content-Type: application/x-www-form-urlencoded"
HOST = "Host: 127.0.0.1:8000"


def test_only_pages_of_this_server_may_ask():
    body = f"session={json.dumps(GOOD)}".encode()
    post = ("POST /view HTTP/1.1", FORM)
    assert '"now": 1000' in answer_to(*post, HOST, "Origin: http://127.0.0.1:8000", body=body)
    for headers in (
        ("Host: evil.example",),
        ("Host: 127.0.0.1.evil.example",),
        (HOST, "Host: evil.example"),
        (HOST, "Origin: http://evil.example"),
        (HOST, "Origin: null"),
        (HOST, "Origin: http://127.0.0.1:9000"),
        (),
    ):
        answer = answer_to(*post, *headers, body=body)
        assert answer.startswith("HTTP/1.1 403 ") and "now" not in answer, headers


def test_requests_have_bounds_and_broken_ones_get_the_reason():
    assert answer_to("POST /view HTTP/1.1", HOST, FORM, body=b"x" * (BODY_BYTES_MAX + 1)).startswith("HTTP/1.1 413 ")
    answer = answer_to("POST /view HTTP/1.1", HOST, FORM, body=b"session=%3Cb%3E")
    assert answer.startswith("HTTP/1.1 400 ") and "text/plain" in answer and answer.endswith("it is not JSON")
    page = answer_to("GET / HTTP/1.1", HOST)
    assert page.startswith("HTTP/1.1 200 ") and "script-src 'self'" in page


@pytest.mark.skipif(CHROMIUM is None, reason=HOW_TO_GET)
def test_the_page_in_a_browser(tmp_path):
    """Elect a leader, write there, undo it, and open the session as a story. `MADKV_PICTURES=DIR` keeps pictures."""
    saved = tmp_path / "saved.json"
    saved.write_text(json.dumps(GOOD | {"replicas": 5, "ends": 0}))
    command = [sys.executable, "-m", "tools.lab", str(saved), "open=no"]
    with Process(command) as process, Browser() as browser:

        def press(selector):
            box = f"document.querySelector('{selector}').getBoundingClientRect()"
            x, y = browser.value(f"[{box}.x + {box}.width / 2, {box}.y + {box}.height / 2]")
            for kind in ("mousePressed", "mouseReleased"):
                browser.call("Input.dispatchMouseEvent", type=kind, x=x, y=y, button="left", clickCount=1)

        def wait(expression):
            browser.wait_for(expression, START_SECONDS_MAX)

        browser.look(1280, 900, "light")
        browser.open(process.wait_for(r"(http://\S+)")[1])
        wait("!!document.querySelector('.node') && page.state !== null")
        browser.value("element('speed').value = 1")
        press("#play")
        wait("page.state.replicas.some((replica) => replica.role === 'leader' && replica.committed)")
        press("#play")
        press(".node.leader .body")
        press("[data-do=write]")
        wait("element('calls').innerText.startsWith('PUT x 1 at S')")
        press("#step")
        wait("element('events').innerText.includes('appends entry 2, PUT x 1')")
        wait("element('reasons').innerText.includes('cannot commit entry 2')")
        if directory := os.environ.get("MADKV_PICTURES"):
            for width, scheme in ((1280, "light"), (1280, "dark"), (390, "light"), (390, "dark")):
                browser.look(width, 900, scheme)
                browser.picture(Path(directory) / f"lab-{width}-{scheme}.png")
        for width in (360, 600, 2000):
            browser.look(width, 800, "light")
            assert browser.value("document.documentElement.scrollWidth") <= width, "nothing is wider than the window"
        browser.look(1280, 900, "light")
        press("#undo")
        wait("element('calls').innerText.startsWith('No client')")
        browser.value("element('story').target = '_self'")
        press("#story button")
        wait("document.title.startsWith('A session of the laboratory')")
        wait("document.querySelectorAll('#rows li').length > 9")
        assert browser.errors == []
        process.signal(signal.SIGINT)
        assert process.wait() == 0
