"""Exercises in which a student implements one Raft rule, and the simulator shows what a wrong answer breaks.

Each `NN-name.toml` defines one exercise; docs/exercises.md describes the format. Start reading at `__main__.py`, the
command. `exercise.py` loads a definition and patches a copy of MadKV to call the student's function, `answer.py` wraps
that function and checks each result, and `search.py` looks for a simulated run that it breaks.
"""
