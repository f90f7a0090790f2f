# Usage: unshare --net --mount --pid --fork --mount-proc bash sandbox.sh SNAPSHOT CLONE SANDBOX SCRIPT
# Runs SCRIPT in a private overlay of SNAPSHOT, at CLONE's path, to which its .venv is tied. The network has only loopback,
# so commands keep their default ports and can neither install packages nor reach other hosts. This shell is PID 1:
# when it exits, the kernel kills all remaining processes.
set -euo pipefail
snapshot=$1 clone=$2 sandbox=$3

mkdir "$sandbox"/{overlay,tmp,output}
# In a container, SANDBOX is itself on an overlay, which cannot hold the changes of another.
mount -t tmpfs none "$sandbox/overlay"
mkdir "$sandbox"/overlay/{changes,work}
mount -t overlay none -o "lowerdir=$snapshot,upperdir=$sandbox/overlay/changes,workdir=$sandbox/overlay/work" "$clone"
cd "$clone"
for logs in /tmp/madkv-p{1,2,3}; do
    mkdir -p "$logs" && mount -t tmpfs none "$logs"
done
ip link set lo up
echo "127.0.0.1 localhost kv0 $HOSTNAME" >"$sandbox/hosts"
mount --bind "$sandbox/hosts" /etc/hosts
export TMPDIR=$sandbox/tmp
managers=127.0.0.1:3777
trap '{ set +x; } 2>/dev/null; find "$sandbox/output" -type f -exec cat {} +' EXIT

# spawn COMMAND...: start it in the background.
spawn() {
    output=$(mktemp -p "$sandbox/output")
    "$@" >"$output" 2>&1 &
}

# serve PATTERN COMMAND...: start it in the background and wait for a line that matches. Fails if it exits first.
serve() {
    local - && set +x
    spawn "${@:2}"
    while kill -0 $! 2>/dev/null && ! grep -qE "$1" "$output"; do sleep 0.1; done
    grep -qE "$1" "$output"
}

# cluster COMMAND...: start a local cluster and set $managers.
cluster() {
    managers=$("$@" | sed -n 's/^clients: .*--managers \([^ ]*\).*/\1/p')
}

# fails STATUS PATTERN COMMAND...: run it; it must exit with this status, and print a line that matches.
fails() {
    local status=0
    spawn "${@:3}"
    wait $! || status=$?
    [ "$status" = "$1" ]
    grep -qE "$2" "$output"
}

set -x
eval "$4"
