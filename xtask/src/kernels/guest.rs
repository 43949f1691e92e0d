//! The files of the virtual machines that test other kernels.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use serde_json::Value;

use super::initramfs::Archive;
use super::table::TESTS;
use crate::builder::{static_cargo, static_dir};
use crate::layout::Layout;
use crate::run::{passthrough, text};

/// Files for the virtual machines.
pub(super) struct Guest {
    /// The program `init`.
    init: PathBuf,
    /// The eBPF object.
    object: PathBuf,
    /// The program with the dataplane's tests.
    tests: Option<PathBuf>,
}

impl Guest {
    pub(super) fn test_names(&self) -> Vec<String> {
        self.tests.iter().flat_map(|_| TESTS).map(|name| (*name).to_owned()).collect()
    }

    pub(super) fn archive(&self, modules: &[PathBuf]) -> Result<Vec<u8>> {
        let read = |path: &Path| fs::read(path).with_context(|| format!("{}", path.display()));
        let mut archive = Archive::default();
        for name in ["proc", "sys", "dev", "tmp", "modules", "tests", "bin"] {
            archive.directory(name);
        }
        let init = read(&self.init)?;
        archive.file("init", &init);
        archive.file("bin/sleep", &init);
        archive.file("skep-ebpf.o", &read(&self.object)?);
        for module in modules {
            let name = module.file_name().unwrap_or_default().to_string_lossy();
            archive.file(&format!("modules/{name}"), &read(module)?);
        }
        if let Some(program) = &self.tests {
            archive.file("bin/tests", &read(program)?);
            TESTS.iter().for_each(|module| archive.file(&format!("tests/{module}"), &[]));
        }
        Ok(archive.finish())
    }
}

/// Builds the programs for virtual machines that test other kernels: `init`, and `with_tests` most of the dataplane's tests. All are
/// linked statically. The eBPF object is that of the last build.
///
/// # Errors
/// When cargo fails.
pub(super) fn build(layout: &Layout, with_tests: bool) -> Result<Guest> {
    eprintln!("... building the programs for other kernels (static)");
    passthrough(static_cargo(layout, "build")?.args(["--package", "skep-guest"]))?;
    let init = static_dir(layout).join("skep-guest");
    let object = layout.bin().join("skep-ebpf.o");
    if !with_tests {
        return Ok(Guest { init, object, tests: None });
    }
    let mut build = static_cargo(layout, "test")?;
    build.args(["--no-run", "--package", "skep-dataplane", "--message-format", "json"]);
    let built = test_programs(&text(build.args(["--test", "dataplane"]))?);
    let (_, program) = built.into_iter().next().context("cargo has built no tests of the dataplane")?;
    Ok(Guest { init, object, tests: Some(program) })
}

/// Names and paths of integration tests, from cargo's messages.
pub(crate) fn test_programs(messages: &str) -> Vec<(String, PathBuf)> {
    let of = |line: &str| {
        let message: Value = serde_json::from_str(line).ok()?;
        let target = &message["target"];
        if target["kind"][0] != "test" {
            return None;
        }
        Some((target["name"].as_str()?.to_owned(), PathBuf::from(message["executable"].as_str()?)))
    };
    messages.lines().filter_map(of).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn test_programs_are_found_among_cargos_messages() {
        let messages = "{\"reason\":\"compiler-artifact\",\"target\":{\"kind\":[\"lib\"],\"name\":\"a\"},\"executable\":null}\n\
            {\"reason\":\"compiler-artifact\",\"target\":{\"kind\":[\"test\"],\"name\":\"packets\"},\"executable\":\"/t/packets-1\"}\n\
            {\"reason\":\"build-finished\",\"success\":true}\n";
        assert_eq!(test_programs(messages), [("packets".to_owned(), PathBuf::from("/t/packets-1"))]);
    }
}
