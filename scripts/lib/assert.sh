# shellcheck shell=bash
# Assertions for the compatibility tests. One that fails names its line, and the lines that led there.

# How long retry and wait_output keep trying, in seconds. Scripts with slower hosts raise it.
retry_seconds=120

# assert_output [--partial] TEXT COMMAND...: runs a command once. It must succeed, and its standard
# output must equal the text. With --partial, the text may be anywhere in its output or its errors.
assert_output() { compare_output "$@" || report_failure; }

# wait_output [--partial] TEXT COMMAND...: repeats a command until assert_output would pass.
wait_output() { retry compare_output "$@"; }

# retry COMMAND...: repeats a command silently, in a subshell, until it succeeds. Leaves its
# output in $last_output.
retry() {
    local deadline=$((SECONDS + retry_seconds))
    until last_output=$("$@" 2>&1); do
        if ((SECONDS >= deadline)); then
            printf '%s\n' "timed out after ${retry_seconds}s: $*" "$last_output" >&2
            report_failure
            return 1
        fi
        sleep 0.5
    done
}

# fails COMMAND...: succeeds if the command fails. A plain `!` would never stop a script.
fails() { ! "$@"; }

compare_output() {
    local actual_output exit_code=0
    if [ "$1" = --partial ]; then
        shift
        actual_output=$("${@:2}" 2>&1) || exit_code=$?
        [[ $exit_code == 0 && $actual_output == *"$1"* ]] && return
    else
        actual_output=$("${@:2}") || exit_code=$?
        [[ $exit_code == 0 && $actual_output == "$1" ]] && return
    fi

    echo "${*:2}: expected '$1', got '$actual_output' and exit code $exit_code" >&2
    return 1
}

# Prints the calls outside this file that led here, innermost first, and fails.
report_failure() {
    local frame
    for ((frame = 1; frame < ${#BASH_SOURCE[@]}; frame++)); do
        [ "${BASH_SOURCE[frame]}" != "${BASH_SOURCE[0]}" ] || continue
        echo "    at ${BASH_SOURCE[frame]}:${BASH_LINENO[frame - 1]} (${FUNCNAME[frame]})" >&2
    done
    return 1
}
