# shellcheck shell=bash
# Throwaway Debian hosts that boot systemd and Docker in containers, on a private network. Needs root.
# Source this file from bash; everything is removed on exit.
#
# Host N is named hostN and has the address 192.0.2.N, the image "busybox", a disk that survives a
# reboot, and the package at /dist, not yet installed. That is the one in SWARM_DIST, or else one
# that links to the debug binaries. SWARM_COMPAT_SUITE chooses the release of Debian.
set -Eeuo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
[ "$(id -u)" = 0 ] || { echo "$0: must run as root to boot hosts" >&2; exit 1; }
source scripts/compat/lib/debian.sh
source scripts/lib/assert.sh
source scripts/lib/recipes.sh

retry_seconds=180
suite=${SWARM_COMPAT_SUITE:-trixie}
host_packages=systemd-sysv,dbus,docker.io,busybox-static,curl,iproute2,procps,ufw
[ "$suite" = bookworm ] || host_packages+=,docker-cli
# The checksum keeps a cached root from being used after that list has changed.
root=$cache/systemd-$suite-$(cksum <<<$host_packages | cut -d ' ' -f 1)

binaries=$(realpath -m "${CARGO_TARGET_DIR:-target}/${PROFILE:-debug}")
work=$(mktemp -d -t swarm-machines.XXXXXX)
dist=${SWARM_DIST:-$work/dist}

# By host: the PIDs of systemd-nspawn and of the systemd inside it.
declare -A nspawn init

# Removes all hosts. After a failure, first prints the end of each journal.
cleanup() {
    local status=$? host
    set +e
    # A host cannot be powered off while it waits for a stopped FUSE process.
    jobs -p | xargs -r kill -CONT 2>/dev/null
    for host in "${!init[@]}"; do
        [ "$status" = 0 ] || on "$host" journalctl -n 15 --no-pager | cut -c -250 >&2
        power_off "$host"
    done

    jobs -p | xargs -r kill 2>/dev/null
    wait 2>/dev/null
    rm -rf "$work"
    exit "$status"
}
trap cleanup EXIT
trap 'echo "failed at $BASH_SOURCE:$LINENO: $BASH_COMMAND" >&2' ERR

# on N COMMAND...: runs a command on a host.
on() {
    timeout 1200 nsenter --all --target "${init[$1]}" \
        env -i HOME=/root PATH=/usr/local/bin:/usr/sbin:/usr/bin "${@:2}"
}

# Creates the root that all hosts share, unless it is cached. Other scripts wait until it is complete.
install_debian() (
    flock 9
    [ ! -d "$root" ] || return 0

    echo "installing Debian $suite"
    rm -rf "$root.partial"
    unshare --mount debootstrap --variant=minbase --include=$host_packages "$suite" "$root.partial" \
        >/dev/null
    mv "$root.partial" "$root"
) 9>"$root.lock"

# Builds a package with the files of the real one, and the libraries that debug binaries need.
package_debug_binaries() {
    local deb=$work/deb program library
    mkdir -p "$dist" "$deb"/{DEBIAN,etc/swarmd,usr/{bin,lib/systemd/system,share/swarmd}}

    # Debug binaries are large, so `boot` mounts them at /build, and the package has only links.
    for program in swarmd swarmctl swarm-db; do
        ln -s "/build/$program" "$deb/usr/bin"
    done
    for library in $(ldd "$binaries/swarmd" | grep -o '/lib/[^ ]*'); do
        [ -e "$root$library" ] || cp -L "$library" "$deb/usr/lib"
    done

    cp packaging/swarmd-pair "$deb/usr/bin"
    cp packaging/systemd/* "$deb/usr/lib/systemd/system"
    cp -r packaging/{pairing,monitoring} "$deb/usr/share/swarmd"
    cp packaging/swarmd.toml "$deb/etc/swarmd"

    install packaging/scripts/* "$deb/DEBIAN"
    echo /etc/swarmd/swarmd.toml >"$deb/DEBIAN/conffiles"
    printf '%s\n' 'Package: swarmd' 'Version: 0' 'Architecture: all' 'Maintainer: none' \
        'Description: debug build' >"$deb/DEBIAN/control"
    dpkg-deb -Znone --build "$deb" "$dist/swarmd.deb" >/dev/null
}

# Prints the path of the control group of a host.
cgroup_of() {
    findmnt -rn --first-only -t cgroup2 -o TARGET | sed "s|\$|/${work##*/}-$1|"
}

# boot N [ADDRESS]: powers a host on, with the disk that it had.
boot() {
    local disk=$work/host$1 cgroup flags=()
    mkdir -p "$disk"/{root,upper,work,docker}
    cgroup=$(cgroup_of "$1")
    mkdir "$cgroup"
    [ -n "${SWARM_DIST:-}" ] || flags=(--bind-ro "$binaries:/build")

    # This machine need not run systemd, so we give systemd-nspawn a control group and a /run. The
    # host's disk is an overlay on the shared root.
    # The nested Engine needs these privileges, and a data directory that is not on an overlay.
    SYSTEMD_NSPAWN_UNIFIED_HIERARCHY=1 SYSTEMD_NSPAWN_API_VFS_WRITABLE=network \
        unshare --mount sh -ec 'echo $$ >"$1/cgroup.procs"
            mount -t tmpfs run /run; mount --bind "${1%/*}" /sys/fs/cgroup
            mount -t overlay -o "lowerdir=$2,upperdir=$3/upper,workdir=$3/work" root "$3/root"
            echo "${3##*/}" >"$3/root/etc/hostname"; shift 3; exec "$@"' sh "$cgroup" "$root" "$disk" \
        systemd-nspawn --quiet --boot --directory "$disk/root" --machine "host$1" \
        --private-network --register=no --keep-unit --link-journal=no --console=passive \
        --capability=CAP_BPF --system-call-filter='@keyring bpf' --bind-ro "$dist:/dist" \
        --bind "$disk/docker:/var/lib/docker" "${flags[@]}" >"$disk/log" 2>&1 &
    nspawn[$1]=$!

    # `on` enters a host through the namespaces of its systemd.
    retry pgrep --parent $! --exact systemd || { cat "$disk/log" >&2; false; }
    init[$1]=$(pgrep --parent $! --exact systemd)

    nsenter --net --target "$switch" ip link add "host$1" up master lan type veth \
        peer name eth0 netns "${init[$1]}"
    on "$1" ip addr add "${2:-192.0.2.$1}/24" dev eth0
    on "$1" ip link set eth0 up

    # A host with a failed unit is "degraded", but has finished booting too.
    wait_output --partial running on "$1" sh -c 'systemctl is-system-running --wait | sed s/degraded/running/'
}

# power_off N: unplugs a host, so that its peers see no connection close, and kills its processes.
power_off() {
    nsenter --net --target "$switch" ip link del "host$1"
    kill -KILL "${init[$1]}"
    wait_until_off "$1"
}

# reboot N: shuts a host down in order, and boots it.
reboot() {
    # This signal asks systemd to power off.
    kill -RTMIN+4 "${init[$1]}"
    wait_until_off "$1"

    # The kernel removes the link of a dead namespace only after a while.
    nsenter --net --target "$switch" ip link del "host$1" 2>/dev/null || true
    boot "$1"
}

# wait_until_off N: waits until a host has stopped, and removes its control groups for the next boot.
wait_until_off() {
    wait "${nspawn[$1]}" || true
    unset "init[$1]"
    find "$(cgroup_of "$1")" -depth -type d -delete
}

# add_host N [ADDRESS]: boots a new host that has only Docker.
add_host() {
    boot "$@"
    on "$1" sh -c 'mkdir -p /image/bin /image/tmp; cp /usr/bin/busybox /image/bin
        /image/bin/busybox --install /image/bin
        tar -C /image -c . | docker import - busybox' >/dev/null
}

# add_pair N [ADDRESS]: boots a new host, installs the package and pairs it.
add_pair() {
    add_host "$@"
    on "$1" sh -c 'dpkg -i /dist/*.deb' >"$work/out"
    follow_advice "$1" "To pair" >/dev/null
}

step() { echo "== $*"; }

# follow_advice N TEXT: runs the command that $work/out advises on a host.
follow_advice() {
    local command
    command=$(advised "$2" <"$work/out") || { cat "$work/out" >&2; return 1; }
    echo "host$1: $command"
    on "$1" sh -c "$command" >"$work/out" 2>&1 || { cat "$work/out" >&2; return 1; }
}

# restore_on_new_host N ADDRESS BACKUP [UNLOCK-KEY]: restores a backup, and does what that prints.
restore_on_new_host() {
    add_host "$1" "$2"
    tar -C "$3" -c . | on "$1" sh -ec 'mkdir /backup; tar -C /backup -x; dpkg -i /dist/*.deb' >/dev/null
    on "$1" env SWARM_UNLOCK_KEY="${4:-}" swarm-db restore /backup /var/lib/swarmd >"$work/out"
    follow_advice "$1" next, <<<"${4:-}"
}

# join N MANAGER ROLE: joins a host to the cluster of another.
join() {
    on "$1" sh -c "$(on "$2" docker swarm join-token "$3" | grep -e --token)" >/dev/null
}

# recipe N NAME [VARIABLE=VALUE...]: runs a block of commands from a guide, and adds it to $tested.
recipe() {
    local commands
    commands=$(read_recipe "$2") || return
    tested+="$2 "
    on "$1" env STATE=/var/lib/swarmd "${@:3}" bash -eo pipefail -c "$commands" </dev/null >"$work/out" 2>&1 ||
        { cat "$work/out" >&2; return 1; }
}

install_debian
[ -n "${SWARM_DIST:-}" ] || package_debug_binaries

# The bridge has a namespace too, so that this machine's firewall does not see the hosts' traffic.
unshare --net sh -ec 'ip link add lan up type bridge; exec sleep infinity' &
switch=$!
wait_output --partial lan nsenter --net --target $switch ip link show lan
