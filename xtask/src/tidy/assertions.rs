//! A rule for the dev profile: a crate with debug assertions or unsafe code is compiled with debug assertions.

use std::fs;
use std::path::Path;

use super::{Fault, Source};

/// Reports files whose checks would never run. The eBPF programs have a profile of their own.
#[must_use]
pub fn check(root: &Path, files: &[Source]) -> Vec<Fault> {
    let manifest = |dir: &Path| fs::read_to_string(root.join(dir).join("Cargo.toml")).ok();
    let workspace = manifest(Path::new("")).unwrap_or_default();
    let listed = workspace.lines().filter(|line| line.contains("debug-assertions = true"));
    let listed: Vec<&str> = listed.filter_map(|line| line.split(['.', ' ']).next()).collect();
    let fault = |file: &Source| {
        let package = Path::new(&file.path).ancestors().find_map(manifest)?;
        let name = package.lines().find_map(|line| line.strip_prefix("name = "))?.trim_matches('"');
        let what = format!("add `{name}.debug-assertions = true` to [profile.dev.package] in Cargo.toml");
        (!listed.contains(&name)).then(|| Fault { at: file.path.clone(), what })
    };
    let of_workspace = files.iter().filter(|file| !file.path.starts_with("ebpf/programs/"));
    of_workspace.filter(|file| file.text.lines().any(needs_assertions)).filter_map(fault).collect()
}

fn needs_assertions(line: &str) -> bool {
    let line = line.trim_start();
    line.starts_with("debug_assert") || line.starts_with('#') && line.contains("unsafe_code")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::repository::source;

    #[test]
    fn checks_in_a_crate_without_debug_assertions_are_reported() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
        for (text, faults) in [("debug_assert!(a);", 1), ("#[allow(unsafe_code)]", 1), ("assert!(a);", 0)] {
            assert_eq!(check(root, &[source("control-plane/api/schema/src/a.rs", text)]).len(), faults);
            assert_eq!(check(root, &[source("node-agent/network/dataplane/src/a.rs", text)]), []);
        }
    }
}
