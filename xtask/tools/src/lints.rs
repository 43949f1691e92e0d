//! The warnings of builds. `xtask/lints.sh` makes the lints a part of each build, and cargo repeats the warnings of crates that are
//! compiled already.

use std::collections::BTreeSet;
use std::process::Command;

use anyhow::{Result, ensure};
use serde_json::Value;

use crate::run::{passthrough, text};

/// Runs a build of cargo.
///
/// # Errors
/// When it fails, or the lints are turned off.
pub fn build(build: &mut Command) -> Result<()> {
    for variable in ["RUSTC_WORKSPACE_WRAPPER", "CARGO_BUILD_RUSTC_WORKSPACE_WRAPPER"] {
        ensure!(std::env::var_os(variable).is_none(), "{variable} turns the lints off: unset it");
    }
    passthrough(build)
}

/// Repeats a finished build to read its warnings.
///
/// # Errors
/// With the text of each warning, once.
pub fn deny_warnings(build: &mut Command) -> Result<()> {
    let messages = text(build.arg("--message-format=json"))?;
    let messages = messages.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    let warnings = messages.filter(|line| line["message"]["level"] == "warning");
    let texts = warnings.map(|line| line["message"]["rendered"].as_str().unwrap_or("a warning").to_owned());
    let texts = String::from_iter(BTreeSet::from_iter(texts));
    ensure!(texts.is_empty(), "warnings are not allowed:\n{}", texts.trim_end());
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::layout::Layout;
    use crate::run::{captured, cargo, command};

    #[test]
    fn each_kind_of_target_is_linted_and_its_warnings_outlast_the_build() {
        let files = ["build.rs", "src/lib.rs", "src/main.rs", "tests/a.rs", "examples/a.rs"];
        for is_tested in [true, false] {
            let dir = tempfile::tempdir().unwrap();
            let manifest = format!(
                "[package]\nname = 'a'\nedition = '2024'\n[lib]\ntest = {is_tested}\nbench = false\n\
                 [[bin]]\nname = 'a'\ntest = {is_tested}\nbench = false\n[workspace]\n"
            );
            fs::write(dir.path().join("Cargo.toml"), manifest).unwrap();
            for file in files.map(|file| dir.path().join(file)) {
                fs::create_dir_all(file.parent().unwrap()).unwrap();
                fs::write(file, "#![allow(unused)]\npub fn main() { return; }\n").unwrap();
            }
            let build = || {
                let mut build = cargo();
                build.current_dir(&dir).args(["build", "--all-targets", "--target-dir=out"]);
                build.arg("--config").arg(Layout::find().root.join(".cargo/config.toml"));
                build
            };
            for _ in 0..2 {
                let found = deny_warnings(&mut build()).unwrap_err().to_string();
                assert!(files.iter().all(|file| found.contains(file)), "{is_tested}: {found}");
            }
        }
    }

    #[test]
    fn checkouts_share_intermediate_results_but_each_gets_its_own_program() {
        let dir = tempfile::tempdir().unwrap();
        let cache = dir.path().join("cache");
        fs::create_dir(&cache).unwrap();
        let build = |checkout: &str, word: &str| {
            let root = dir.path().join(checkout);
            let library = "pub mod same { pub fn sum(n: u8) -> u8 { (0..n).sum() } }\n\
                           pub mod own { pub fn word() -> &'static str { include_str!(\"../word\") } }";
            let scripts = ["xtask/lints.sh", "xtask/incremental.sh", ".cargo/config.toml"];
            for (file, text) in [
                (
                    "Cargo.toml",
                    "[package]\nname = 'a'\nedition = '2024'\n[workspace]\n[profile.dev]\ndebug = false\n",
                ),
                ("src/lib.rs", library),
                ("src/main.rs", "fn main() { print!(\"{} {}\", a::own::word(), a::same::sum(3)) }"),
                ("word", word),
            ] {
                fs::create_dir_all(root.join(file).parent().unwrap()).unwrap();
                fs::write(root.join(file), text).unwrap();
            }
            for script in scripts {
                fs::create_dir_all(root.join(script).parent().unwrap()).unwrap();
                fs::copy(Layout::find().root.join(script), root.join(script)).unwrap();
            }
            fs::create_dir_all(root.join("target")).unwrap();
            let _ = std::os::unix::fs::symlink(&cache, root.join("target/incremental-cache"));
            let mut run = cargo();
            run.current_dir(&root).args(["run", "--target-dir=target"]).env("CARGO_INCREMENTAL", "1");
            let output = captured(&mut run).unwrap();
            assert_eq!(String::from_utf8_lossy(&output.stdout), format!("{word} 3"));
            assert!(!String::from_utf8_lossy(&output.stderr).contains("warning"), "{output:?}");
            // rustc keeps an object file that it reuses, and replaces the others.
            let objects =
                text(command("find").arg(&cache).args(["-name", "*.o", "-printf", "%i %T@\n"])).unwrap();
            BTreeSet::from_iter(objects.lines().map(str::to_owned))
        };
        let first = build("first", "one");
        assert!(!first.is_empty());
        assert_eq!(build("with space", "one"), first);
        let other = build("other", "two");
        assert!(!other.is_subset(&first) && !other.is_disjoint(&first));
        // The same file again, and then an edit.
        build("other", "two");
        build("first", "three");
        for damaged in ["*.o", "*.bin"] {
            text(command("find").arg(&cache).args([
                "-name",
                damaged,
                "-exec",
                "truncate",
                "--size=100",
                "{}",
                "+",
            ]))
            .unwrap();
            build("first", damaged);
            build("first", "whole again");
        }
    }
}
