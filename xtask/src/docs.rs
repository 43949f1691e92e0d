//! `cargo xtask docs`: the generated sections of `docs/configuration.md`.

use anyhow::Result;

use crate::layout::Layout;
use crate::run::{cargo, passthrough};

/// Tests that compare a section of the page with the program's definition: package, target and name. When the variable
/// [`WRITE`] is set, they write the section instead.
const SECTIONS: &[(&str, &[&str], &str)] = &[
    ("skep", &["--test", "install"], "settings_are_documented"),
    ("skep-server", &["--bins"], "released_flags_are_there_and_documented"),
    ("skep-agent", &["--bins"], "released_flags_are_there_and_documented"),
    ("skep-dns", &["--test", "dns"], "released_flags_are_there_and_documented"),
];
const WRITE: &str = "SKEP_WRITE_DOCS";

/// Writes all sections.
///
/// # Errors
/// When a test fails, for example because a released flag was removed.
pub fn write(layout: &Layout) -> Result<()> {
    for (package, target, test) in SECTIONS {
        let mut run = cargo();
        run.current_dir(&layout.root).env(WRITE, "1").args([
            "test",
            "--quiet",
            "--locked",
            "--package",
            package,
            // With this package, libraries have the same features as in other builds, and are not compiled again.
            "--package",
            "skep-features",
        ]);
        run.args(*target).arg("--target-dir").arg(&layout.target).args(["--", test]);
        passthrough(&mut run)?;
    }
    println!("docs/configuration.md is up to date");
    Ok(())
}
