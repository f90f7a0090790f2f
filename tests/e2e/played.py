"""Run the commands of docs/deploy.md and the runbooks of docs/operations.md verbatim, with namespaces as machines:

    python -m tests.e2e.played DIRECTORY INSTALLATION

The prompt names the machine, as in `kv0$ madkv invite`. A `…` in a command stands for the last invitation's secret.
Lines without a prompt are expected output, up to a `…`. All machines and processes are cleaned up on exit.
"""

import re
import subprocess
import sys
from pathlib import Path
from shlex import quote

from tests.processes import ROOT
from tools.harness import network

MACHINES = "kv0", "kv1", "kv2", "app"
HOME = "/var/lib/madkv"
LINE = re.compile(r"^ {4}(?:(\w+)[$#] )?(.*?)(?:  +# .*)?$", re.M)
SYSTEMCTL = """#!/bin/sh
# Does what systemd does with the unit.
value() { sed -n "s/^$1=//p" UNIT; }
cd "$(value WorkingDirectory)" || exit
case $1 in stop | restart) kill "$(cat pid)" && while kill -0 "$(cat pid)" 2>/dev/null; do sleep 0.1; done ;; esac
[ "$1" = stop ] && exit
setsid $(value ExecStart) >>madkv.log 2>&1 &
echo $! >pid
"""
SETUP = """
hostname $0 && mount -t tmpfs none /var/lib && mount -t tmpfs none /opt && mkdir $HOME /opt/madkv &&
mount --bind "$1" $HOME && mount --bind "$2" /opt/madkv && cd $HOME && exec bash --norc
"""


class Machine:
    """A shell on a machine."""

    def __init__(self, name: str, root: Path, installation: str, net: network.Network) -> None:
        home = root / name
        home.mkdir()
        apart = ["unshare", "--mount", "--uts", "--pid", "--fork", "--kill-child", "--mount-proc"]
        self._shell = subprocess.Popen(
            [*net.command(name), *apart, "sh", "-c", SETUP, name, str(home), installation],
            env={"PATH": f"{root}:/opt/madkv/bin:/usr/sbin:/usr/bin:/sbin:/bin", "HOME": HOME},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )

    def run(self, command: str) -> str:
        """Run a command, which must succeed, and return its output."""
        self._shell.stdin.write(f'{command}\necho "ended $?"\n')
        self._shell.stdin.flush()
        output = ""
        while not (ended := re.search(r"^ended (\d+)$", output, re.M)):
            line = self._shell.stdout.readline()
            assert line, f"the shell exited: {output}"
            output += line
        print(output, flush=True)
        assert ended[1] == "0", command
        return output

    def close(self) -> None:
        """Kill the shell, and with it all of the machine's processes."""
        self._shell.kill()
        self._shell.wait()


def play(section: str, machines: dict[str, Machine], secret: str = "") -> str:
    """Run a section's commands and check their output. Return the last secret."""
    output, position = "", 0
    for name, text in LINE.findall(section):
        if name:
            command = text.replace("…", secret)
            print(f"{name}$ {command}", flush=True)
            output, position = machines[name].run(command), 0
            if found := re.search(r"--secret (\S+)", output):
                secret = found[1]
        else:
            position = output.find(text.removesuffix("…"), position)
            assert position >= 0, f"missing from the output: {text}"
    return secret


def main() -> None:
    network.enter()
    root = Path(sys.argv[1])
    net = network.Network(MACHINES)
    hosts = root / "hosts"
    hosts.write_text("127.0.0.1 localhost\n" + "".join(f"{net.host(name)} {name}\n" for name in MACHINES))
    subprocess.run(["mount", "--bind", hosts, "/etc/hosts"], check=True)
    systemctl = root / "systemctl"
    systemctl.write_text(SYSTEMCTL.replace("UNIT", str(ROOT / "contrib/systemd/madkv.service")))
    systemctl.chmod(0o755)
    pages = "".join((ROOT / "docs" / name).read_text() for name in ("deploy.md", "operations.md"))
    sections = dict(re.findall(r"^##+ (.*?)\n(.*?)(?=^#|\Z)", pages, re.M | re.S))
    machines = {name: Machine(name, root, sys.argv[2], net) for name in MACHINES}
    try:
        first, rest = sections["Start the machines"].split("Each other machine needs")
        joining, status = rest.split("Do the same for `kv2`.")
        play(first, machines)
        play(joining, machines)
        play(joining.replace("kv1", "kv2"), machines)
        machines["kv1"].run(
            "until madkv status >said && grep 'survives the loss of 1 machine' said; do sleep 0.2; done"
        )
        play(status, machines)
        programs = sections["Connect clients"]
        play(programs, machines)
        (client,) = re.findall(r"`(BlockingClient\(.*?\))`", programs)
        program = f"from madkv.client.blocking import BlockingClient\nwith {client} as store: store.put(b'k', b'v')"
        machines["app"].run(f"python -c {quote(program)}")
        play(sections["Restart machines"], machines)
        machines["kv2"].run("madkv backup pairs.backup")
        machines["kv1"].close()
        machines["app"].run(f"python -c {quote(program)}")
        machines["kv2"].run("madkv put k newer --timeout 60")  # kv2 is needed for the quorum, so it has this write
        play(sections["Replace a machine"], machines)
        machines["kv0"].close()
        play(sections["Force a new cluster"], machines)
        machines["app"].run('test "$(madkv get k --address kv2:3777 --timeout 60)" = newer')
        play(sections["Restore into a new store"], machines)
        machines["kv2"].run('test "$(madkv get k)" = v')
    finally:
        for machine in machines.values():
            machine.close()


if __name__ == "__main__":
    main()
