#!/bin/sh
# Takes the place of rustdoc in `cargo test --doc`: builds the documentation of a library into SKEP_DOC_DIR, then runs its examples.
# `cargo doc` would check all dependencies again, whereas `cargo test --doc` passes the libraries that are already compiled.
set -eu

for argument; do
    shift
    [ "$argument" = --test ] || set -- "$@" "$argument"
done
# No crate is published, so public items may link to private ones.
rustdoc "$@" --document-private-items --deny warnings --allow rustdoc::private_intra_doc_links --out-dir "$SKEP_DOC_DIR"
# Looking for examples costs rustdoc another pass over the crate.
if grep --recursive --quiet --include='*.rs' '^ *//[/!] *```' "$CARGO_MANIFEST_DIR/src"; then
    exec rustdoc "$@" --test
fi
