//! A rule for tests: where a folder of tests has a `main.rs`, cargo compiles only what this file or the manifest names.

use std::fs;
use std::path::Path;

use super::{Fault, Source};

/// Reports files of tests that belong to no target.
#[must_use]
pub fn check(root: &Path, files: &[Source]) -> Vec<Fault> {
    let mut faults = Vec::new();
    for main in files {
        let Some(package) = main.path.strip_suffix("/tests/main.rs") else { continue };
        let manifest = fs::read_to_string(root.join(package).join("Cargo.toml")).unwrap_or_default();
        let folder = format!("{package}/tests/");
        for file in files {
            let name = file.path.strip_prefix(&folder).and_then(|path| path.strip_suffix(".rs"));
            let Some(name) = name.filter(|name| *name != "main" && !name.contains('/')) else { continue };
            let module = format!("mod {name};");
            let is_module = main.text.lines().any(|line| line == module);
            if !is_module && !manifest.contains(&format!("name = \"{name}\"")) {
                let what = format!("its tests never run: add `{module}` to {}", main.path);
                faults.push(Fault { at: file.path.clone(), what });
            }
        }
    }
    faults
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::repository::source;

    #[test]
    fn tests_that_are_never_compiled_are_reported() {
        let files = [
            source("a/tests/main.rs", "mod one;\n// mod two;\n"),
            source("a/tests/one.rs", ""),
            source("a/tests/one/part.rs", ""),
            source("a/tests/two.rs", ""),
            source("b/tests/three.rs", ""),
        ];
        let faults = check(Path::new("/none"), &files);
        assert_eq!(faults.len(), 1, "{faults:?}");
        assert_eq!(faults[0].at, "a/tests/two.rs");
    }

    #[test]
    fn programs_in_the_manifest_are_no_modules() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
        let file = |name: &str| source(&format!("control-plane/store/tests/{name}.rs"), "");
        assert_eq!(check(root, &[file("main"), file("crash")]), []);
        assert_eq!(check(root, &[file("main"), file("members")]).len(), 1);
    }
}
