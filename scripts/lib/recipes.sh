# shellcheck shell=bash
# Commands that the tests take from the guides and from the programs' advice, so that both are known
# to work as printed.

# read_recipe NAME: prints the code block below the comment `<!-- recipe: NAME -->` in docs, without
# the indentation of its fence. Fails unless there is exactly one such block, and it is not empty.
read_recipe() {
    awk -v marker="<!-- recipe: $1 -->" '
        index($0, marker) { markers++; getline; column = index($0, "```"); next }
        /^ *```/ { column = 0 }
        column { block = block substr($0, column) "\n" }
        END { if (markers != 1 || block == "") exit 1; printf "%s", block }
    ' docs/*.md && return

    echo "expected one code block below <!-- recipe: $1 --> in docs" >&2
    return 1
}

# advised TEXT: prints the first command in backticks on the first input line that has the text.
advised() { awk -F'`' -v text="$1" 'index($0, text) && NF > 2 && !found++ { print $2 } END { exit !found }'; }
