"""The certificate authority, and the invitations with which machines and programs obtain certificates.

Start with `authority`. `machine_certificates` manages the files of one `madkv start` machine. Enrolment and renewal at
run time are in `madkv.machine`.
"""
