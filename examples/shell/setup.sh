# Each demo begins with this file. It copies the demo's scripts to a temporary directory, and
# continues there. docs/guides/shell.md explains the demos.
#
# - A demo needs `tenure` on the PATH, and a server at the default address that has not seen that
#   demo yet, such as a new `tenure serve --dev`.
# - With `delay=600`, a script hangs in the middle, so that the demo can kill it there.
# - The lines that begin with `#>` show the output, in which `...` is any text. A test checks them.

work=$(mktemp -d)
trap 'rm -r "$work"' EXIT
cp "$(dirname "$0")"/* "$work"
cd "$work" || exit

# As in a terminal, each background job gets its own process group, and `fg` can continue it.
set -m

# In a small window, psql would otherwise wait in a pager.
export PSQL_PAGER=cat
