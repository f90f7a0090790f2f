"""The CA and invitations."""
