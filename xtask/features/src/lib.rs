//! Contains no code. Its dependencies have all features that any crate of the workspace needs, tests included. Cargo chooses the
//! features of libraries by the crates it builds at once; since `xtask` depends on this crate, it compiles each library once for
//! `cargo xtask up`, for tests, and for `xtask` itself. `cargo xtask check` selects it beside the crates that it tests, which also
//! adds its dev-dependencies. `cargo xtask tidy` says what is missing here.
