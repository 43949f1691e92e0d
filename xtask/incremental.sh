#!/usr/bin/env bash
# Runs a call of rustc with its intermediate results in the cache, so that all checkouts use them. rustc checks them against the contents
# of the sources. But it also discards them if the call differs in its working directory, its output files or the crate's identity, and
# cargo derives all three from the path of the checkout. This script gives them the same values in each checkout.
set -eu

# `cargo xtask` links the target directory with the cache. Without the link, the results stay in the target directory.
cache=
for argument; do
    case $argument in incremental=*/debug/incremental)
        target=${argument#incremental=}
        target=${target%/debug/incremental}
        cache=$target/incremental-cache
        ;;
    esac
done
[ -O "$cache" ] || exec "$@"
cache=$(realpath "$cache")

# The identity is a checksum of the arguments that choose the crate and its variant.
variant=$CARGO_PKG_NAME
for argument; do
    case $argument in
    /* | *"$target/"* | metadata=* | extra-filename=* | --json=* | --diagnostic-width=*) ;;
    *) variant+=" $argument" ;;
    esac
done
identity=$CARGO_PKG_NAME-$(cksum <<<"$variant" | cut -d' ' -f1)

# Saving the results slows a compilation down by a quarter. So it begins with a crate's second compilation, unless it is asked for.
is_incremental=${CARGO_INCREMENTAL:-0}
[ ! -e "$cache/.compiled/$identity" ] || is_incremental=1

# The working directory has links to the checkout. A cache that is full or read-only is not used.
prepare() {
    mkdir -p "$cache/.compiled" "$cache/.checkout" && echo >"$cache/.compiled/$identity" || return
    for name in *; do
        [ -L "$cache/.checkout/$name" ] || ln -sfn "/proc/self/fd/201/$name" "$cache/.checkout/$name" || return
    done
}
prepare 2>/dev/null || exec "$@"

call=() previous=
for argument; do
    case $previous,$argument in
    -C,incremental=*) unset 'call[-1]' ;;
    -C,metadata=*) call+=("metadata=$identity") ;;
    -C,extra-filename=*) call+=("extra-filename=-unfinished") suffix=${argument#*=} ;;
    --out-dir,*) call+=(/proc/self/fd/200) finished=$argument ;;
    # Cargo would start the crate's users at this message, before the file has its name.
    *,--json=*) call+=("${argument/,artifacts/}") ;;
    *) call+=("$argument") ;;
    esac
    previous=$argument
done

# The descriptors lead each process to its own files: 200 to a folder for its output, and 201 to its checkout. Cargo passes
# its job server in lower ones.
output=$(mktemp --directory --tmpdir="$target/debug/incremental")
trap 'rm -rf "$output"' EXIT
exec 200<"$output" 201<.
cd "$cache/.checkout"

messages=$output/.messages
compile() {
    status=0
    "${call[@]}" "--remap-path-prefix=$PWD=." "$@" 2>"$messages" || status=$?
}
# An error in the sources names a place in them. Any other failure may come from damaged results or from a full disk.
is_cache_suspect() {
    grep -q '^{"[^{]*"message":"[^"]*incremental compilation' "$messages" ||
        { [ "$status" != 0 ] && ! grep -q '"level":"error","spans":\[{' "$messages"; }
}
if [ "$is_incremental" = 1 ]; then
    compile -C "incremental=$cache"
    if is_cache_suspect; then
        rm -rf "${output:?}"/* "${cache:?}/$CARGO_CRATE_NAME"-* 2>/dev/null || true
        compile
    fi
else
    compile
fi
cat "$messages" >&2

for file in "$output"/*; do
    [ -e "$file" ] || continue
    name=${file##*/}
    # A reused file is a hard link into the cache, and has an old time. Cargo needs the time of this call.
    if [ "$(stat --format=%h "$file")" -gt 1 ]; then
        cp "$file" "$file.copy"
        file=$file.copy
    fi
    mv -f "$file" "$finished/${name/-unfinished/${suffix-}}"
done
exit "$status"
