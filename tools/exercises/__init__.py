"""Exercises in which a student implements one Raft rule, and the simulator shows what a wrong answer breaks.

Start reading at `__main__.py`, the command. `exercise.py` loads a definition and patches a copy of MadKV to call the
student's function, `answer.py` wraps that function and checks each result, and `search.py` looks for a simulated run
that it breaks.

Each `NN-name.toml` defines one exercise, which replaces a condition or a call in MadKV's code:

    title, section    the name of the exercise, and the section of the paper
    task              what the student needs to know, in paragraphs
    function          the name of the student's function
    returns, result   `bool` for a condition or `int` for a call; a description of the result
    file, inside      the file with the rule, and the function that contains it
    arguments.NAME    `text` explains an argument to the student; `code` is the expression that MadKV passes for it
    scenes            the scenes to try first
    examples          optional: an expression that yields argument tuples, with `product`, `combinations`, `replica(N)`
    feedback.NAME     optional: one kind of wrong result; `when` is a condition on the arguments and `result`, and
                      `text` explains the harm

The student's function replaces the shortest condition or call in `inside` that contains all arguments. Each of its
results, for an example or in a run, is tested against every `feedback.NAME.when`. Where several results are correct,
let no condition match.

Solve a new exercise yourself, also with answers that are too lax and too strict, and add them to
tests/exercises/answers.py. If no run shows the harm of an unsafe answer, write a scene like those in
tools/scenes/rules.py.
"""
