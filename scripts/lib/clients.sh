# shellcheck shell=bash
# Installs third-party clients into a cache. Source this file before hosts.sh, which clears the
# proxy settings.
set -euo pipefail
cache="${SWARM_COMPAT_CACHE:-$HOME/.cache/swarm/compat}"
mkdir -p "$cache"

# conda_create DIRECTORY PACKAGE=VERSION...: installs conda-forge packages into $cache/DIRECTORY.
conda_create() {
    [ ! -d "$cache/$1/bin" ] || return 0

    if ! command -v micromamba >/dev/null; then
        echo "$0: installing ${*:2} from conda-forge needs micromamba on PATH; see" \
            "https://mamba.readthedocs.io/en/latest/installation/micromamba-installation.html" >&2
        exit 1
    fi

    micromamba create --quiet --yes --prefix "$cache/$1" --override-channels \
        --channel conda-forge "${@:2}" && return

    # The next run would take a partial installation for a complete one.
    echo "$0: micromamba cannot install ${*:2} from conda-forge" >&2
    rm -rf "${cache:?}/$1"
    exit 1
}

# conda_install NAME VERSION: installs a conda-forge package into $cache/NAME-VERSION.
conda_install() { conda_create "$1-$2" "$1=$2"; }

# pip_install REQUIREMENT...: installs PyPI packages into $cache/python, one script at a time.
pip_install() (
    flock 9
    [ -x "$cache/python/bin/pip" ] || python3 -m venv "$cache/python"
    "$cache/python/bin/pip" install --quiet --disable-pip-version-check --no-compile "$@"
) 9>"$cache/python.lock"
