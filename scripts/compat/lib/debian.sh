# shellcheck shell=bash
# Helpers that unpack Debian packages into a cache without installing them. Sourced by bash scripts.

cache=${SWARM_COMPAT_CACHE:-$HOME/.cache/swarm/compat}
mkdir -p "$cache"

# unpack DIR APT-ARGUMENT...: downloads packages and unpacks them. DIR appears only when complete.
unpack() (
    dir=$1
    shift
    rm -rf "$dir.partial"
    mkdir -p "$dir.partial"
    cd "$dir.partial" || exit

    # apt's own user may be unable to reach the cache, as when that is in root's home.
    apt-get -qq -o APT::Sandbox::User=root download "$@"
    for package in *.deb; do
        dpkg-deb -x "$package" .
        rm "$package"
    done

    mv "$dir.partial" "$dir"
)

# unpack_from_suite DIR SUITE PACKAGE...: like unpack, from another Debian release. Does nothing if
# DIR exists.
unpack_from_suite() {
    local root=$1 suite=$2
    shift 2
    [ ! -d "$root" ] || return 0

    echo "downloading $* of Debian $suite"
    local apt=$root.apt mirror keyring=/usr/share/keyrings/debian-archive-keyring.gpg
    apt-get -qq update
    mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | sed -n 1p)

    # apt gets its own sources and state, so that this machine is never upgraded to that release.
    mkdir -p "$apt/lists/partial" "$apt/none"
    echo "deb [signed-by=$keyring target=Packages] $mirror $suite main" >"$apt/list"
    local options=(
        -o "Dir::Etc::SourceList=$apt/list" -o "Dir::Etc::SourceParts=$apt/none"
        -o "Dir::State::Lists=$apt/lists" -o Dir::State::status=/dev/null
        -o "Dir::Cache=$apt" -o APT::Sandbox::User=root
    )

    apt-get -qq "${options[@]}" update
    unpack "$root" "${options[@]}" "$@"
    rm -rf "$apt"
}

# Puts the Docker Engine of a newer Debian release first on PATH and sets engine_dir.
# Its runc is left out, because it needs a newer glibc than Debian 12 has.
use_newer_engine() {
    local suite=${SWARM_COMPAT_SUITE:-trixie}
    local root=$cache/engine-$suite
    unpack_from_suite "$root" "$suite" docker.io containerd docker-cli

    # The Engine tests expect all programs in one directory.
    engine_dir=$root/usr/bin
    ln -sf "$root"/usr/sbin/* "$engine_dir"
    PATH=$engine_dir:$PATH
    dockerd --version
}

# Unpacks OpenSSH into $cache/sshd. Installing the server would start it on this machine.
unpack_sshd() {
    [ ! -d "$cache/sshd" ] || return 0
    apt-get -qq update
    unpack "$cache/sshd" openssh-server openssh-client libwrap0
}

# Puts etcd, etcdctl and etcdutl of a newer Debian release first on PATH. Debian 12 has only
# etcd 3.4, which lacks etcdutl.
use_newer_etcd() {
    local suite=${SWARM_COMPAT_SUITE:-sid}
    unpack_from_suite "$cache/etcd-$suite" "$suite" etcd-server etcd-client
    PATH=$cache/etcd-$suite/usr/bin:$PATH
    etcd --version | sed -n 1p
}
