"""Starts one copy of the service in cron.py: `twistd -ny examples/cron.tac`, with MADKV_ADDRESS set."""

import os
import socket
import sys

sys.path.insert(0, os.path.dirname(__file__))  # An installed application would not need this.

from cron import Cron
from twisted.application.service import Application
from twisted.internet import reactor
from twisted.logger import Logger

from madkv import TwistedClient

log = Logger(namespace="cron")


def run_job(job: bytes, token: int) -> None:
    log.info("running {job} with token {token}", job=job.decode(), token=token)


application = Application("cron")
name = os.environ.get("CRON_NAME", socket.gethostname())
Cron(TwistedClient(reactor), reactor, name, run_job).setServiceParent(application)
