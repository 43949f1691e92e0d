//! Checks the files that settings name, and whether there are settings in files that nothing reads.

use crate::{Part, Problems};
use skep_configuration::settings::{Daemon, KEYS, Key, Kind};
use skep_configuration::{Paths, Settings};
use skep_local_node::units;
use std::io::{Error, ErrorKind};
use std::path::Path;

/// Names that people and editors give to the file of settings, in place of `config.yaml`.
const MISNAMED: [&str; 3] = ["config.yml", "config.yaml.txt", "config.json"];

/// Archive of the gateway's image.
const GATEWAY_ARCHIVE: &str = "skep-gateway.tar";

/// The directories that systemd may hide from a unit (`ProtectHome`).
const HOMES: [&str; 3] = ["/home", "/root", "/run/user"];

pub(super) fn check(paths: &Paths, settings: &Settings, part: Part, problems: &mut Problems) {
    let applies = |key: &&Key| {
        matches!(key.kind, Kind::File | Kind::Path) && (!key.scope.needs_server() || part.has_server())
    };
    for key in KEYS.iter().filter(applies) {
        let (Some(file), Some(origin)) = (settings.text(key.name), settings.origin(key.name)) else {
            continue;
        };
        if let Some(unit) = hidden_from(key, Path::new(&file), units::protect_home) {
            problems.error(format!(
                "{origin}: {} is {file}, but systemd hides home directories from {unit}: choose another directory, such as one in /etc/skep \
                 or /var/lib",
                key.name
            ));
            continue;
        }
        if key.kind == Kind::Path {
            continue;
        }
        let why = match std::fs::metadata(paths.at(&file)) {
            Ok(found) if found.is_dir() => Error::from(ErrorKind::IsADirectory),
            Ok(_) => continue,
            Err(error) => error,
        };
        problems.error(format!("{origin}: {} is {file}, which cannot be read ({why}): correct it", key.name));
    }
    let has_image = paths.node().images.iter().any(|folder| folder.join(GATEWAY_ARCHIVE).exists());
    if settings.text("gateway").is_some_and(|value| value == "true") && !has_image {
        problems.warning(format!(
            "the gateway cannot run on this node, which lacks its image: install the package, or copy {GATEWAY_ARCHIVE} from the \
             package of this version to /var/lib/skep/images"
        ));
    }
    for file in MISNAMED.map(|name| paths.config().with_file_name(name)).iter().filter(|file| file.exists()) {
        let read = paths.config();
        problems.warning(format!("{} is not read: move its settings to {}", file.display(), read.display()));
    }
}

/// The unit that cannot use the file of a setting, because that is in a home directory. `protection` returns a unit's `ProtectHome`.
fn hidden_from(key: &Key, file: &Path, protection: impl Fn(&str) -> String) -> Option<&'static str> {
    let is_hidden = |unit: &&str| match protection(unit).as_str() {
        "yes" | "tmpfs" => true,
        "read-only" => key.kind == Kind::Path,
        _ => false,
    };
    let unit = |daemon: &Daemon| match daemon {
        Daemon::Server => Some(units::SERVER),
        Daemon::Dns => Some(units::DNS),
        // Nothing is hidden from the agent.
        Daemon::Agent => None,
    };
    let is_in_home = HOMES.iter().any(|home| file.starts_with(home));
    key.to.iter().filter(|_| is_in_home).filter_map(unit).find(is_hidden)
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_configuration::settings::find;

    #[test]
    fn files_that_the_server_could_not_read_are_reported_with_their_setting() {
        let root = std::env::temp_dir().join(format!("skep-check-files-{}", std::process::id()));
        let (paths, mut settings) = (Paths::below(&root), Settings::default());
        std::fs::create_dir_all(paths.at("/etc/skep/policies")).unwrap();
        for name in ["config.yml", "there.yaml"] {
            std::fs::write(paths.at("/etc/skep").join(name), "").unwrap();
        }
        let text = "authorization-config: /etc/skep/there.yaml\naudit-policy-file: /etc/skep/policies\n\
                    encryption-provider-config: /etc/skep/keys.yaml\n";
        settings.add_text(text, Path::new("/c")).unwrap();
        let messages = |part| {
            let mut problems = Problems::default();
            check(&paths, &settings, part, &mut problems);
            problems.0.into_iter().map(|problem| problem.message).collect::<Vec<_>>()
        };
        let found = messages(Part::FirstServer);
        assert_eq!(found.len(), 3, "{found:?}");
        assert!(
            found[0].starts_with("/c line 3: encryption-provider-config is /etc/skep/keys.yaml"),
            "{found:?}"
        );
        assert!(found[1].starts_with("/c line 2: audit-policy-file is /etc/skep/policies"), "{found:?}");
        assert!(found[2].contains("config.yml is not read"), "{found:?}");
        assert_eq!(messages(Part::Node).len(), 1, "a node has no server that reads them");
        std::fs::remove_dir_all(root).unwrap();
    }

    #[test]
    fn gateway_without_its_image_is_reported() {
        let root = tempfile::tempdir().unwrap();
        let (paths, mut settings) = (Paths::below(root.path()), Settings::default());
        let problems = |settings: &Settings| {
            let mut problems = Problems::default();
            check(&paths, settings, Part::FirstServer, &mut problems);
            problems.0.len()
        };
        assert_eq!(problems(&settings), 0);
        settings.set("gateway", ["true"]).unwrap();
        assert_eq!(problems(&settings), 1);
        std::fs::create_dir_all(paths.at("/var/lib/skep/images")).unwrap();
        std::fs::write(paths.at("/var/lib/skep/images/skep-gateway.tar"), "").unwrap();
        assert_eq!(problems(&settings), 0);
    }

    #[test]
    fn files_in_home_directories_are_hidden_from_the_server() {
        for (key, file, protection, expected) in [
            ("audit-policy-file", "/root/audit.yaml", "yes", Some("skep-server")),
            ("audit-policy-file", "/root/audit.yaml", "read-only", None),
            ("audit-policy-file", "/etc/skep/audit.yaml", "yes", None),
            ("snapshot-dir", "/home/ann/snapshots", "read-only", Some("skep-server")),
            ("snapshot-dir", "/home/ann/snapshots", "no", None),
            ("resolv-conf", "/root/resolv.conf", "yes", Some("skep-dns")),
            ("image-credential-provider-config", "/root/providers.yaml", "yes", None),
        ] {
            let unit = hidden_from(find(key).unwrap(), Path::new(file), |_| protection.to_owned());
            assert_eq!(unit, expected, "{key} {file} {protection}");
        }
    }
}
