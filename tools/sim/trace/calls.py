"""Adds client calls to a trace, and renders a non-linearizable history as a page."""

from collections.abc import Callable, Iterable, Mapping, Sequence

import attrs

from tools.linearizability.explain import Counterexample, describe_violation
from tools.linearizability.history import Operation
from tools.linearizability.step import Step
from tools.sim.trace.describe import answer_text, call_text
from tools.sim.trace.events import Call, Event, Kind, Lane, Trace, Violation
from tools.sim.trace.page import page_of

LINEARIZABILITY = "Linearizability: each call takes effect once, between invocation and response (8)"


def add_calls(
    trace: Trace,
    history: Iterable[Operation],
    lane_of: Callable[[int], Lane],
    answering: Mapping[tuple[Lane, int], Lane | None],
) -> None:
    """Add invocations and responses. `answering` maps a client and a time to the replica that responded."""
    invocations, responses = [], []
    for operation in history:
        lane, called_ns, answered_ns = lane_of(operation.client), operation.called_ns, operation.returned_ns
        call = Call(lane, called_ns, answered_ns, call_text(operation), answer_text(operation))
        trace.calls.append(call)
        if answered_ns is None:
            invocations.append(Event(called_ns, lane, Kind.CALL, f"calls {call.text} and never learns the outcome"))
            continue
        invocations.append(Event(called_ns, lane, Kind.MESSAGE, f"calls {call.text}"))
        replica = answering.get((lane, answered_ns))
        text = f"{call.text} → {call.answer}" + (f" (from {replica.name})" if replica else "")
        responses.append(Event(answered_ns, lane, Kind.CALL, text))
    trace.events = sorted([*invocations, *trace.events, *responses], key=lambda event: event.at_ns)


def page_of_violation(counterexample: Counterexample, steps: Sequence[Step], origin_ns: int) -> str:
    """Return a page of all calls on a key, highlighting the shortest non-linearizable subhistory."""
    shown = [step.source for step in counterexample.shown() if step.source is not None]
    history = [_since(step.source, origin_ns) for step in steps if step.source is not None]
    lanes = {number: Lane(f"c{number}") for number in sorted({operation.client for operation in history})}
    trace = Trace(lambda: 0, lanes=[*lanes.values()])
    add_calls(trace, sorted(history, key=lambda operation: operation.called_ns), lanes.__getitem__, {})
    answers = {(lanes[each.client], (each.returned_ns or each.called_ns) - origin_ns) for each in shown}
    chain = [event for event in trace.events if event.kind is Kind.CALL and (event.lane, event.at_ns) in answers]
    trace.violation = Violation(LINEARIZABILITY, describe_violation(counterexample, origin_ns), chain)
    return page_of(trace, "A history that is not linearizable")


def _since(operation: Operation, origin_ns: int) -> Operation:
    returned_ns = None if operation.returned_ns is None else operation.returned_ns - origin_ns
    return attrs.evolve(operation, called_ns=operation.called_ns - origin_ns, returned_ns=returned_ns)
