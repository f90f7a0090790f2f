"""Drives the laboratory without a browser."""

from tools.lab.script import Script
from tools.lab.session import Session
from tools.lab.view import view_of


class Student(Script):
    """Drives a laboratory and reads the view that the page would show."""

    @property
    def view(self):
        return view_of(self.lab)

    @property
    def blockers(self):
        return " ".join(self.view["reasons"])

    def wait(self, ms):
        session = self.lab.session
        self.lab.advance(session.until(session.ends_ms + ms))

    def replica(self, number):
        return self.view["replicas"][number - 1]

    def response(self, request):
        return self.view["calls"][request].partition(": ")[2]


def led_by_s1(replicas):
    student = Student(Session(2, replicas, (), 0))
    student.elect(1, *range(2, replicas + 1))
    return student
