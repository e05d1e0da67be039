# Installs third-party clients into a cache. Source this file before hosts.sh, which clears the
# proxy settings.
set -euo pipefail
cache="${SWARM_COMPAT_CACHE:-$HOME/.cache/swarm/compat}"
mkdir -p "$cache"

# conda_install NAME VERSION: installs a conda-forge package into $cache/NAME-VERSION.
conda_install() {
    [ ! -d "$cache/$1-$2/bin" ] || return 0
    command -v micromamba >/dev/null || { echo "$0: install micromamba to get $1" >&2; exit 1; }
    micromamba create --quiet --yes --prefix "$cache/$1-$2" --channel conda-forge "$1=$2"
}

# pip_install REQUIREMENT...: installs PyPI packages into $cache/python.
pip_install() {
    [ -x "$cache/python/bin/pip" ] || python3 -m venv "$cache/python"
    "$cache/python/bin/pip" install --quiet --disable-pip-version-check --no-compile "$@"
}
