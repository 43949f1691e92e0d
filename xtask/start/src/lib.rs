//! The start of `cargo xtask`, which cargo compiles before any library: the paths of the checkout, and the cache outside of it.

pub mod cache;
pub mod layout;

use std::ffi::OsStr;

/// Whether cargo or nextest sets a variable for the programs that it runs. Their children must not inherit it: another toolchain would
/// load the wrong compiler driver, build scripts would run again, and benchmarks would get the settings of the compiler's allocator.
#[must_use]
pub fn is_of_cargo(variable: &OsStr) -> bool {
    let name = variable.to_string_lossy();
    ["LD_LIBRARY_PATH", "CARGO_PRIMARY_PACKAGE", "MALLOC_CONF"].contains(&&*name)
        || ["CARGO_MANIFEST_", "CARGO_PKG_", "CARGO_BIN_", "NEXTEST"]
            .iter()
            .any(|start| name.starts_with(start))
}
