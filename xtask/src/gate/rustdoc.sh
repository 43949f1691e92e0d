#!/bin/sh
# Takes the place of rustdoc in `cargo test --doc`: checks the documentation of a library, then runs its examples.
# `cargo doc` would check all dependencies again, whereas `cargo test --doc` passes the libraries that are already compiled.
set -eu

for argument; do
    shift
    [ "$argument" = --test ] || set -- "$@" "$argument"
done
# No crate is published, so public items may link to private ones. `--check` writes no pages, and is not stable yet.
RUSTC_BOOTSTRAP=1 rustdoc "$@" -Z unstable-options --check --document-private-items --deny warnings --allow rustdoc::private_intra_doc_links
# Looking for examples costs rustdoc another pass over the crate.
if grep --recursive --quiet --include='*.rs' '^ *//[/!] *```' "$CARGO_MANIFEST_DIR/src"; then
    exec rustdoc "$@" --test
fi
