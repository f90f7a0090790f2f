"""The certificate authority, and the invitations with which machines and programs obtain certificates.

Start with `authority`. `machine_certificates` manages the files of one `madkv start` machine. Enrolment and renewal at
run time are in `madkv.machine`. `declarations` explains how a program enrols without sending its secret.

A certificate of a node or an operator counts only if the newest CA signed it, or if the rights table lists its public
key, as it does for each machine. `madkv remove` unlists the machine and replaces the CA in one log entry. Each CA signs
the next, so a program that trusts an earlier one can follow the chain (`rotation`). A machine that was off fetches the
new key later.
"""
