#!/bin/sh
# The machines of a story in real time. The test calls this in private network and mount namespaces.
#   machine.sh ACTION [HOST [ARGUMENT...]]
set -eu
action=$1 host=${2:-}
dir=/run/$host
gateway=192.0.2.254
mirror=$gateway:500${host#n}
export DOCKER_HOST="unix://$dir/exec/docker.sock"

# Calls the Engine's API. Each start of the `docker` CLI would cost a tenth of a run's processor time.
api() {
    path=$1
    shift
    curl --silent --show-error --fail --unix-socket "$dir/exec/docker.sock" "$@" "http://localhost/$path"
}

await_engine() {
    for _ in $(seq 300); do
        [ -S "$dir/exec/docker.sock" ] && api _ping >/dev/null 2>&1 && return
        sleep 0.2
    done
    tail "$dir/log" >&2
    exit 1
}

case $action in
lan)
    mount --make-rprivate /
    # Unlike a tmpfs, a ramfs takes no memory for the 128 MB that Docker preallocates for its raft log.
    mount -t ramfs run /run
    mkdir /run/manager
    echo {} >/run/daemon.json
    ip link set lo up
    ip link add lan address 02:00:00:00:00:01 up type bridge
    ip addr add $gateway/24 dev lan
    ;;
add-host)
    mkdir "$dir"
    mount -t tmpfs disk "$dir"
    ip netns add "$host"
    ip link add "$host" up type veth peer name eth0 netns "$host"
    ip -n "$host" addr add "192.0.2.${host#n}/24" dev eth0
    ip -n "$host" link set eth0 up
    ip -n "$host" link set lo up
    echo "$mirror"
    ;;
boot)
    # swarmd needs a file system that reports free space.
    if [ "$3" = swarmd ] && ! mountpoint -q "$dir"; then mount -t tmpfs disk "$dir"; fi
    exec >>"$dir/log" 2>&1
    rm -rf "$dir/exec"
    mkdir -p "$dir/exec/swarm"
    echo $$ >"$dir/pid"
    # With a PID namespace, the end of this process ends all of the host's.
    exec unshare --pid --uts --mount-proc --kill-child "$0" "run-$3" "$host"
    ;;
run-swarmd)
    exec swarmd --state-dir "$dir/data" --listen-addr $gateway:2377 \
        --listen-control-api "$dir/exec/swarm/control.sock"
    ;;
run-docker-manager)
    # Dozens of these run at once, and spend most of their processor time on waking up. So let their
    # timers be 10 ms late. GOMAXPROCS=1 would save time too, but could change how Docker's races end.
    echo 10000000 >/proc/self/timerslack_ns
    export GOGC=400
    exec "$0" dockerd "$host" --iptables=false --bridge=none
    ;;
run-worker)
    ip link set "$host" master lan
    exec nsenter --net="/run/netns/$host" "$0" dockerd "$host" --registry-mirror "http://$mirror"
    ;;
dockerd)
    shift 2
    echo "$host" >/proc/sys/kernel/hostname
    exec dockerd --config-file /run/daemon.json --storage-driver vfs --ip6tables=false \
        --data-root "$dir/data" --exec-root "$dir/exec" --pidfile "$dir/exec/pid" --host "$DOCKER_HOST" "$@"
    ;;
init)
    await_engine
    api swarm/init --header 'Content-Type: application/json' \
        --data '{"ListenAddr": "0.0.0.0:2377", "AdvertiseAddr": "'$gateway'", "Availability": "drain"}'
    ;;
drain) exec swarmctl --socket "$dir/exec/swarm/control.sock" node drain --wait --yes "$3" ;;
join)
    mkdir -p "$dir/image/bin"
    cp "$(command -v busybox)" "$dir/image/bin/sh"
    ln -s sh "$dir/image/bin/sleep"
    cp "$(dirname "$0")/container.sh" "$dir/image"
    await_engine
    docker swarm join --token "$3" $gateway >/dev/null
    tar -C "$dir/image" -c . | docker import - busybox
    ;;
events)
    # The socket of the previous boot may still be there.
    sleep 0.5
    await_engine
    exec docker events --since 1 --filter type=container \
        --format '{{index .Actor.Attributes "com.docker.swarm.task.id"}} {{.Action}}'
    ;;
unplug) ip link set "$host" nomaster ;;
plug-in) ip link set "$host" master lan ;;
shut-down) pkill -TERM --parent "$(cat "$dir/pid")" ;;
build) docker tag busybox "$3" ;;
crash)
    docker ps --quiet --filter "label=com.docker.swarm.service.name=$3" |
        xargs --no-run-if-empty docker kill >/dev/null &
    ;;
break)
    # The image's layer is one of these directories, and vfs copies it for each new container.
    for root in "$dir"/data/vfs/dir/*; do touch "$root/broken-$3-$4"; done
    ;;
*) exit 2 ;;
esac
