"""Forwards a released import path."""

from madkv.operate.backups.backup_file import *  # noqa: F403
