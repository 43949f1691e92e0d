#!/usr/bin/env bash
# Cargo runs this script in place of rustc for the crates of the workspace. clippy-driver also generates code, so one build serves the
# lints, the tests and the clusters. Cargo keeps the warnings, and `cargo xtask test clippy` fails if there is one.
# The script needs bash, because dash drops variables such as CARGO_BIN_EXE_skep-server.
set -eu

# Cargo compiles most crates twice. The build with their tests has all their code, so only that build is linted.
is_linted() {
    case " $* " in
    *" --out-dir "*/debug/*) ;;
    *) return 1 ;;
    esac
    case " $* " in
    *" --crate-name build_script_"* | *"/debug/examples "*) ;;
    *" --crate-type bin "*) grep -q '^test = false' "$CARGO_MANIFEST_PATH" ;;
    *" --crate-type "*) sed -n '/^\[lib\]/,/^\[/p' "$CARGO_MANIFEST_PATH" | grep -q '^test = false' ;;
    esac
}

if is_linted "$@"; then
    driver=$("$1" --print sysroot)/bin/clippy-driver
    if [ -x "$driver" ]; then
        set -- "$driver" "$@"
    else
        text="not linted: run 'rustup component add clippy' and 'cargo clean --workspace'"
        printf '{"level":"warning","message":"%s","rendered":"warning: %s\\n","spans":[],"children":[]}\n' "$text" "$text" >&2
    fi
fi
exec "${BASH_SOURCE[0]%/*}/incremental.sh" "$@"
