//! Files that the package has beside its programs: units, the example of settings, the DNS server's user, configurations of network
//! managers. `cargo install` brings programs alone: then `skep init` and `skep join` write these files, and `skep reset` removes
//! them.

use anyhow::{Context, Result};
use skep_configuration::{Paths, files};
use skep_local_node::programs::output;
use std::path::{Path, PathBuf};

/// First line of the files that are written here. Files without it are the user's own and stay as they are.
const MARKER: &str =
    "# Written by skep, which was installed without a package; `skep reset` removes this file.\n";

/// Example settings. Without a marker, so that a package that is installed later takes the file for its own.
const SETTINGS: &str = include_str!("../../packaging/config.yaml");

/// A unit of the package, which exists if the package is installed.
const OF_PACKAGE: &str = "/usr/lib/systemd/system/skep-agent.service";

/// Paths of the files that are written if there is no package, and their content.
const FILES: &[(&str, &str)] = &[
    (
        "/etc/systemd/system/skep-containerd.service",
        include_str!("../../packaging/systemd/skep-containerd.service"),
    ),
    ("/etc/systemd/system/skep-server.service", include_str!("../../packaging/systemd/skep-server.service")),
    ("/etc/systemd/system/skep-dns.service", include_str!("../../packaging/systemd/skep-dns.service")),
    ("/etc/systemd/system/skep-agent.service", include_str!("../../packaging/systemd/skep-agent.service")),
    ("/etc/sysusers.d/skep.conf", include_str!("../../packaging/sysusers.conf")),
    ("/etc/systemd/networkd.conf.d/10-skep.conf", include_str!("../../packaging/networkd.conf")),
    ("/etc/NetworkManager/conf.d/10-skep.conf", include_str!("../../packaging/networkmanager.conf")),
];

/// Writes the files where no package has them. Units start `program`, the path of `skep`.
pub(crate) fn write(paths: &Paths, program: &Path) -> Result<()> {
    if paths.at(OF_PACKAGE).exists() {
        return Ok(());
    }
    if !paths.config().exists() {
        files::replace(&paths.config(), SETTINGS.as_bytes(), 0o644)?;
    }
    let mut changed = false;
    for (path, content) in FILES {
        let file = paths.at(path);
        // The directory of NetworkManager is not created where that is not installed.
        if path.contains("NetworkManager") && !file.parent().is_some_and(Path::is_dir) {
            continue;
        }
        let text = format!("{MARKER}{}", with_program(content, program));
        let old = std::fs::read_to_string(&file).ok();
        if old.as_ref().is_some_and(|old| *old == text || !old.starts_with(MARKER)) {
            continue;
        }
        files::replace(&file, text.as_bytes(), 0o644)?;
        changed = true;
    }
    if changed {
        reload(paths);
        if paths.is_machine() {
            // If this fails, `skep run dns` says what to do.
            let _ = output(paths, "systemd-sysusers", &["skep.conf"]);
        }
    }
    Ok(())
}

/// The path of this program, for units.
pub(crate) fn own_program() -> Result<PathBuf> {
    std::env::current_exe().context("cannot determine the path of the program skep")
}

/// A unit that starts a program from another directory than the package's. `cargo install` puts programs below a home directory, which
/// the units otherwise hide.
fn with_program(unit: &str, program: &Path) -> String {
    let program = program.display().to_string().replace('%', "%%");
    let program = if program.contains(' ') { format!("\"{program}\"") } else { program };
    unit.replace("/usr/bin/skep", &program).replace("ProtectHome=yes", "ProtectHome=read-only")
}

/// The files that [`write()`] has created, except settings that the user has changed since.
pub(crate) fn written(paths: &Paths) -> Vec<PathBuf> {
    let starts_with = |file: &PathBuf, text: &str| {
        std::fs::read_to_string(file).is_ok_and(|content| content.starts_with(text))
    };
    let mut found: Vec<PathBuf> =
        FILES.iter().map(|(path, _)| paths.at(path)).filter(|file| starts_with(file, MARKER)).collect();
    let settings = std::fs::read_to_string(paths.config());
    if !paths.at(OF_PACKAGE).exists() && settings.is_ok_and(|text| text == SETTINGS) {
        found.push(paths.config());
    }
    found
}

/// Makes systemd reload its units.
pub(crate) fn reload(paths: &Paths) {
    let _ = output(paths, "systemctl", &["daemon-reload"]);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn machine(name: &str) -> (PathBuf, Paths) {
        let dir = std::env::temp_dir().join(format!("skep-system-files-{name}-{}", std::process::id()));
        let _ = std::fs::remove_dir_all(&dir);
        (dir.clone(), Paths::below(&dir))
    }

    #[test]
    fn units_start_the_program_where_cargo_installed_it() {
        let (dir, paths) = machine("cargo");
        let unit = paths.at("/etc/systemd/system/skep-server.service");
        let own = paths.at("/etc/systemd/system/skep-dns.service");
        files::replace(&own, b"[Service]\n", 0o644).unwrap();
        write(&paths, Path::new("/root/.cargo/bin/skep")).unwrap();
        let text = std::fs::read_to_string(&unit).unwrap();
        assert!(text.contains("\nExecStart=/root/.cargo/bin/skep run server\n"), "{text}");
        assert!(!text.contains("ProtectHome=yes"), "the program could not be started");
        assert_eq!(std::fs::read_to_string(&own).unwrap(), "[Service]\n");

        write(&paths, Path::new("/usr/local/bin/skep")).unwrap();
        assert!(std::fs::read_to_string(&unit).unwrap().contains("ExecStart=/usr/local/bin/skep run server"));
        let written = written(&paths);
        assert!(written.contains(&unit) && written.contains(&paths.config()) && !written.contains(&own));
        std::fs::remove_dir_all(dir).unwrap();
    }

    #[test]
    fn changed_settings_and_files_of_a_package_are_not_removed() {
        let (dir, paths) = machine("package");
        write(&paths, Path::new("/usr/local/bin/skep")).unwrap();
        files::replace(&paths.config(), b"max-pods: 20\n", 0o644).unwrap();
        assert!(!written(&paths).contains(&paths.config()));

        std::fs::remove_dir_all(&dir).unwrap();
        files::replace(&paths.at(OF_PACKAGE), b"", 0o644).unwrap();
        write(&paths, Path::new("/usr/bin/skep")).unwrap();
        assert!(!paths.config().exists(), "a package's settings that were deleted stay deleted");
        files::replace(&paths.config(), SETTINGS.as_bytes(), 0o644).unwrap();
        assert_eq!(written(&paths), Vec::<PathBuf>::new());
        std::fs::remove_dir_all(dir).unwrap();
    }
}
