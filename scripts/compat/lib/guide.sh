# shellcheck shell=bash
# Helpers for running the stack files of the guides. Source this file after hosts.sh.
# shellcheck disable=SC2154 # hosts.sh sets $work.

docker() { on manager docker "$@"; }
swarmctl() { on manager swarmctl "$@"; }

# add_program FILE: puts a program and the host's C library into the image of all later hosts.
add_program() {
    cp "$1" "$work/image/bin"
    ldd /bin/sh | grep -o '/[^ ]*' | xargs cp --parents --target-directory "$work/image"
}

# join_workers HOST...: starts a swarm on the manager, and adds these hosts to it.
join_workers() {
    local host number=2
    docker swarm init >/dev/null
    for host; do
        add_host "$host" "192.0.2.$((number++))" /run/docker.sock
        on "$host" docker swarm join --token "$(docker swarm join-token -q worker)" 192.0.2.1
    done
}

# deploy STACK: deploys the file on standard input. CLI 20.10 needs a version in it.
deploy() { sed '1i version: "3.9"' | docker stack deploy --resolve-image never -c - "$1"; }

replicas() { docker service ls --filter "name=$1" --format '{{.Replicas}}' | cut -d ' ' -f 1; }
update_state() { docker service inspect --format '{{.UpdateStatus.State}}' "$1"; }
