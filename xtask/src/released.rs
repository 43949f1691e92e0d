//! Programs of the last release, which are built from the repository's history, without optimization.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Result;

use crate::cannot_run::CannotRun;
use crate::layout::Layout;
use crate::run::{captured, cargo, command, passthrough};

/// A release from which tests upgrade.
pub(crate) struct Release {
    pub(crate) version: &'static str,
    commit: &'static str,
}

/// The last release.
pub(crate) const LAST: Release = Release { version: "0.4.0", commit: "40428a6c" };

impl Release {
    /// The file name of its Debian package.
    pub(crate) fn package_name(&self) -> String {
        format!("skep_{}_amd64.deb", self.version)
    }

    /// A Debian package with the scripts, units and formats of the released one.
    pub(crate) fn package(&self, layout: &Layout) -> Result<PathBuf> {
        let output = Path::new("package").join(self.package_name());
        built(layout, self.commit, &["xtask", "package", "--dev"], &output)
    }

    fn server(&self, layout: &Layout) -> Result<String> {
        let arguments = ["build", "--locked", "--package", "skep-server", "--bin", "skep-server"];
        Ok(built(layout, self.commit, &arguments, Path::new("debug/skep-server"))?.display().to_string())
    }
}

/// The variable that gives the upgrade test of `skep-server` its released program.
pub(crate) fn servers(layout: &Layout) -> Result<[(&'static str, String); 1]> {
    Ok([("SKEP_RELEASED_SERVER", LAST.server(layout)?)])
}

/// A file that cargo with these arguments writes into the target directory of a commit. It is built once.
fn built(layout: &Layout, commit: &str, arguments: &[&str], output: &Path) -> Result<PathBuf> {
    let dir = layout.target.join("released").join(commit);
    let file = dir.join(output.file_name().unwrap_or_default());
    if file.is_file() {
        return Ok(file);
    }
    let (archive, tree, target) = (dir.join("source.tar"), dir.join("source"), dir.join("target"));
    fs::create_dir_all(&tree)?;
    let mut git = command("git");
    captured(git.current_dir(&layout.root).args(["archive", commit, "--output"]).arg(&archive)).map_err(
        |_| {
            CannotRun(format!(
                "this checkout lacks the commit {commit}: run `git fetch --unshallow` in a clone"
            ))
        },
    )?;
    tar::Archive::new(fs::File::open(&archive)?).unpack(&tree)?;
    eprintln!("... building {} of the release {commit} (once)", output.display());
    let mut build = cargo();
    build.current_dir(&tree).env("CARGO_TARGET_DIR", &target).env("CARGO_PROFILE_DEV_DEBUG", "0");
    passthrough(build.env("CARGO_INCREMENTAL", "0").args(arguments))?;
    fs::rename(target.join(output), &file)?;
    fs::remove_file(archive)?;
    [tree, target].iter().try_for_each(fs::remove_dir_all)?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_release_before_this_version_is_pinned() {
        let read = |path: &str| fs::read_to_string(Layout::find().root.join(path)).unwrap();
        let Release { version, commit } = LAST;
        let changelog = read("CHANGELOG.md");
        let mut versions = changelog.lines().filter_map(|line| line.strip_prefix("## ")?.split(' ').next());
        let previous = versions.find(|listed| *listed != env!("CARGO_PKG_VERSION"));
        assert_eq!(previous, Some(version), "set LAST to the previous release of the changelog");
        let name = version.replace('.', "_");
        for (path, text) in [
            ("tests/reference/released.tsv", format!("the manual of {version} ")),
            ("tests/reference/released.tsv", format!("localhost/skep-demo:{version}")),
            ("control-plane/server/tests/released.rs", format!("{commit:?}, Start")),
            ("control-plane/server/tests/released.rs", format!("a_snapshot_of_{name}_is_restored")),
            (
                "control-plane/server/tests/released.rs",
                format!("an_encrypted_snapshot_of_{name}_is_restored"),
            ),
            ("node-agent/network/dataplane/tests/released.rs", format!("skep-ebpf-{version}.o")),
        ] {
            assert!(read(path).contains(&text), "add the release {version} to {path}, which lacks `{text}`");
        }
    }
}
