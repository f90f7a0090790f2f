"""A machine's own CA: enrolment of machines and programs, and renewal. `madkv.pki` has the cryptography."""
