# shellcheck shell=bash
# Throwaway hosts with a Docker Engine each, for the compatibility tests. Needs root.
# A host has its own network, hostname and /run, so the machine's Docker setup is not touched.
# Source this file from bash; everything is removed on exit.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
source scripts/lib/assert.sh
source scripts/lib/recipes.sh

[ "$(id -u)" = 0 ] || { echo "$0: must run as root to start Docker Engines" >&2; exit 1; }
PATH="$(realpath "${CARGO_TARGET_DIR:-target}/${PROFILE:-debug}"):/usr/bin:/usr/sbin:$PATH"
work=$(mktemp -d -t swarm-hosts.XXXXXX)

# The user's settings must not lead a command to a real Engine, or through a proxy.
export SWARMD_CONFIG=/dev/null DOCKER_CONFIG="$work/cli"
unset DOCKER_HOST DOCKER_CONTEXT http_proxy https_proxy HTTP_PROXY HTTPS_PROXY

# By host: the PID of the process that holds its namespaces, and that of its Engine.
declare -A namespace engine_pid

# Removes all hosts. After a failure, first prints the end of each log.
cleanup() {
    local status=$?
    set +e
    [ "$status" = 0 ] || tail -n 8 "$work"/*.log | cut -c -250 >&2

    jobs -p | xargs -r kill 2>/dev/null
    wait 2>/dev/null
    rm -rf "$work"
    exit "$status"
}
trap cleanup EXIT

# on HOST COMMAND...: runs a command on a host.
on() { nsenter --target "${namespace[$1]}" --net --uts --mount --wd="$PWD" "${@:2}"; }

# spawn HOST COMMAND...: starts a command in the background and sets $!. It does not call `on`,
# because $! would then be a subshell, and a signal would not reach the command.
spawn() {
    nsenter --target "${namespace[$1]}" --net --uts --mount "${@:2}" \
        >>"$work/$1-${2##*/}.log" 2>&1 &
}

# add_namespace HOST: creates a host that has no network link and no Engine.
add_namespace() {
    unshare --net --uts --mount sh -ec "mount -t tmpfs run /run; busybox hostname $1
        ip link set lo up; touch $work/$1.ready; exec sleep infinity" &
    namespace[$1]=$!

    # Until the namespaces exist, `on` would run its command on this machine.
    retry test -e "$work/$1.ready"
}

# start_engine HOST SOCKET: starts an Engine with the data that it had, and waits until it answers.
start_engine() {
    spawn "$1" dockerd --config-file "$work/daemon.json" --data-root "$work/$1" -H "unix://$2"
    # shellcheck disable=SC2034 # For the scripts that source this file.
    engine_pid[$1]=$!
    retry on "$1" docker -H "unix://$2" version
}

# add_host HOST ADDRESS SOCKET: creates a host whose Engine has the image "busybox".
add_host() {
    add_namespace "$1"
    on switch ip link add "$1" up master lan type veth peer name eth0 netns "${namespace[$1]}"
    on "$1" ip addr add "$2/24" dev eth0
    on "$1" ip link set eth0 up

    start_engine "$1" "$3"
    tar -C "$work/image" -c . | on "$1" docker -H "unix://$3" import - busybox >/dev/null
}

# start_swarmd FLAG...: starts swarmd on "manager", in front of its Engine, and sets $swarmd_pid.
# shellcheck disable=SC2120 # Only some scripts pass flags.
start_swarmd() {
    spawn manager swarmd --state-dir "$work/swarmd" --wait-for-init \
        --listen-docker-api /run/docker.sock --pair-engine /run/docker-engine.sock \
        --listen-docker-api /run/swarmd-view/docker.sock,role=view "$@"
    # shellcheck disable=SC2034 # For the scripts that source this file.
    swarmd_pid=$!
    retry on manager docker version
}

# add_manager FLAG...: creates the host "manager", where swarmd waits for `docker swarm init`.
# shellcheck disable=SC2120
add_manager() {
    add_host manager 192.0.2.1 /run/docker-engine.sock
    start_swarmd "$@"
}

add_worker() { add_host worker 192.0.2.2 /run/docker.sock; }

# Creates a swarm of the hosts "manager" and "worker".
start_cluster() {
    add_manager
    add_worker
    on manager docker swarm init >/dev/null
    on worker docker swarm join --token "$(on manager docker swarm join-token -q worker)" 192.0.2.1
}

# Unlike overlay2, vfs works on every file system, including that of a container.
echo '{"storage-driver": "vfs"}' >"$work/daemon.json"

# The hosts reach no registry, so each imports this directory. A script may add files to it first.
mkdir -p "$work"/image/{bin,tmp}
cp "$(command -v busybox)" "$work/image/bin"
"$work/image/bin/busybox" --install "$work/image/bin"

# The bridge has a namespace too, so that this machine's firewall does not see the hosts' traffic.
add_namespace switch
on switch ip link add lan up type bridge
