//! Paths of the building machine. Compilers replace them with fixed names in programs, so that the same sources give the same
//! programs in every directory.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use crate::run::{command, rustc, text};

/// Directories of this machine that compilers would write into programs, and the names that replace them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Prefixes(Vec<(PathBuf, &'static str)>);

impl Prefixes {
    /// The prefixes of a checkout, its target directory and the Rust toolchain in `sysroot`.
    #[must_use]
    pub fn new(root: &Path, target: &Path, sysroot: &Path) -> Self {
        let home = std::env::var_os("HOME").map(PathBuf::from).unwrap_or_default();
        let cargo = std::env::var_os("CARGO_HOME").map_or_else(|| home.join(".cargo"), PathBuf::from);
        // The compiler uses the last one that matches.
        Prefixes(vec![
            (root.to_owned(), "/skep"),
            (target.to_owned(), "/skep/target"),
            (cargo, "/cargo"),
            (sysroot.to_owned(), "/rust"),
        ])
    }

    /// The prefixes of a checkout, with the toolchain that cargo uses.
    ///
    /// # Errors
    /// When there is no compiler.
    pub fn of_checkout(root: &Path, target: &Path) -> Result<Self> {
        let sysroot = text(command(rustc()).args(["--print", "sysroot"])).context("cannot run rustc")?;
        Ok(Self::new(root, target, Path::new(sysroot.trim())))
    }

    /// The compiler's flags.
    pub fn flags(&self) -> impl Iterator<Item = String> {
        self.0.iter().map(|(path, name)| format!("--remap-path-prefix={}={name}", path.display()))
    }

    /// The first of the directories whose path is in a program.
    #[must_use]
    pub fn find_in(&self, program: &Path) -> Option<&Path> {
        let contains = |path: &&Path| {
            let mut grep = command("grep");
            grep.args(["--quiet", "--text", "--directories=skip", "--fixed-strings", "--regexp"])
                .arg(format!("{}/", path.display()));
            grep.arg(program).status().is_ok_and(|status| status.success())
        };
        self.0.iter().map(|(path, _)| path.as_path()).find(contains)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_of_the_building_machine_are_found() {
        let prefixes =
            Prefixes::new(Path::new("/home/a/skep"), Path::new("/tmp/target"), Path::new("/opt/rust"));
        let program = std::env::temp_dir().join(format!("skep-paths-{}", std::process::id()));
        std::fs::write(&program, b"\x7fELF\0/home/a/skep/src/main.rs\0").unwrap();
        assert_eq!(prefixes.find_in(&program), Some(Path::new("/home/a/skep")));
        std::fs::write(&program, b"\x7fELF\0/rust/lib/x.rs /home/a/skeptic /tmp/target").unwrap();
        assert_eq!(prefixes.find_in(&program), None);
        std::fs::remove_file(program).unwrap();
        assert!(prefixes.flags().any(|flag| flag == "--remap-path-prefix=/opt/rust=/rust"));
    }
}
