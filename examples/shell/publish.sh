# Writes its input to the file $1, unless a newer token has written there. It follows the
# rules of `tenure guard file`, for a machine without `tenure`:
#
#     sh publish.sh report.json < new.json
#
# Do not use a pipe: if the first program fails halfway, this would publish an incomplete file.
set -eu
file=$(realpath "$1")
fence=$file.fence
mkdir -p "$fence"
exec 9< "$fence"
flock --wait 10 9

highest=0 issuer=-
if [ -e "$fence/token" ]; then read -r highest issuer < "$fence/token"; fi
if ! [ "$TENURE_TOKEN" -ge "$highest" ]; then
    echo "$1: token $TENURE_TOKEN is stale, token $highest has already written" >&2
    exit 1
fi
if [ "$issuer" != - ] && [ "$issuer" != "${TENURE_ISSUER-}" ]; then
    echo "$1: its tokens come from issuer $issuer" >&2
    exit 1
fi

# The new file is on the disk before it gets its name, and the name is on the disk after that.
replace() {
    rm -f "$fence/new"
    if [ -e "$1" ]; then cp -p --attributes-only "$1" "$fence/new"; fi  # its mode and owner
    cat > "$fence/new"
    sync "$fence/new"
    mv -T "$fence/new" "$1"
    sync "$(dirname "$1")"
}
echo "$TENURE_TOKEN $issuer" | replace "$fence/token"
replace "$file"
