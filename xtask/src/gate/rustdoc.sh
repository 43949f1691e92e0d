#!/usr/bin/env bash
# Takes the place of rustdoc in `cargo test --doc`: checks the documentation of a library, then runs its examples.
# `cargo doc` would check all dependencies again, whereas `cargo test --doc` passes the libraries that are already compiled.
set -eu

for argument; do
    shift
    [ "$argument" = --test ] || set -- "$@" "$argument"
done
# The cache remembers that a library has passed. Its metadata depends on its sources, its dependencies and the compiler.
passed=
for argument; do
    case $argument in "$CARGO_CRATE_NAME"=*/debug/deps/*.rlib)
        library=${argument#*=}
        cache=${library%/debug/deps/*}/incremental-cache
        if [ -O "$cache" ] && [ -f "${library%.rlib}.rmeta" ]; then
            digest=$(find "$CARGO_MANIFEST_DIR/src" -type f -print0 | sort -z | xargs -0 cat "$0" "${library%.rlib}.rmeta" | sha256sum)
            passed=$cache/.documented/$CARGO_CRATE_NAME
        fi
        ;;
    esac
done
# No crate is published, so public items may link to private ones. `--check` writes no pages, and is not stable yet.
if [ -z "$passed" ] || ! grep -qsxF "$digest" "$passed"; then
    RUSTC_BOOTSTRAP=1 rustdoc "$@" -Z unstable-options --check --document-private-items --deny warnings --allow rustdoc::private_intra_doc_links
    # A full or read-only cache must not fail the check.
    [ -z "$passed" ] || { mkdir -p "${passed%/*}" && echo "$digest" >"$passed"; } 2>/dev/null || true
fi
# Looking for examples costs rustdoc another pass over the crate.
if grep --recursive --quiet --include='*.rs' '^ *//[/!] *```' "$CARGO_MANIFEST_DIR/src"; then
    exec rustdoc "$@" --test
fi
