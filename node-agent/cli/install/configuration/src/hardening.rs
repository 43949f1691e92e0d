//! The setting `hardening`: a level that implies other settings. Those that are set themselves keep their values.

use crate::files;
use crate::settings::Settings;
use anyhow::Result;
use std::path::{Path, PathBuf};

/// The name of the setting.
pub const KEY: &str = "hardening";
/// The level of new clusters. Those of earlier versions have `off`.
pub const BASIC: &str = "basic";
/// The level that meets the CIS Kubernetes Benchmark.
pub const CIS: &str = "cis";
/// All levels.
pub const LEVELS: [&str; 3] = skep_settings::HARDENING_LEVELS;

/// The settings that `basic` implies: a user of one namespace cannot take addresses of others. They equal the defaults of the programs, but
/// servers store them for the cluster, in which those of 0.4.0 have other defaults.
const OF_BASIC: &[(&str, &str)] = &[("allow-any-source", "labelled-namespaces"), ("external-ip-ranges", "")];

/// The settings that `cis` implies in addition, besides the audit policy.
const OF_CIS: &[(&str, &str)] = &[
    // Health checks of load balancers, and what a machine reads before it can trust the cluster with its token.
    ("anonymous-paths", "/healthz,/livez,/readyz,/api/v1/namespaces/kube-public/configmaps/cluster-info"),
    ("audit-log-maxage", "30"),
    ("audit-log-maxbackup", "10"),
    ("audit-log-path", "/var/log/skep/audit.log"),
    ("enable-admission-plugins", "AlwaysPullImages,EventRateLimit"),
    ("pod-max-pids", "16384"),
    ("pod-security-default", "restricted"),
    ("seccomp-default", "true"),
    ("service-account-extend-token-expiration", "false"),
    ("tunnel-senders", "nodes"),
];

/// The audit policy of `cis`.
const AUDIT_POLICY: &str = include_str!("audit-policy.yaml");

/// The file of that policy, in a server's data directory.
fn audit_policy(data: &Path) -> PathBuf {
    data.join("audit-policy.yaml")
}

/// Whether the level is `cis`.
#[must_use]
pub fn is_cis(settings: &Settings) -> bool {
    settings.text(KEY).is_some_and(|level| level == CIS)
}

/// The settings, with those that their level implies. `data` is the data directory of a server.
#[must_use]
pub fn expand(settings: &Settings, data: Option<&Path>) -> Settings {
    let policy = data.map(|data| audit_policy(data).display().to_string());
    let implied: Vec<(&str, &str)> = match settings.text(KEY).as_deref() {
        Some(BASIC) => OF_BASIC.to_vec(),
        Some(CIS) => {
            let policy = policy.as_deref().map(|file| ("audit-policy-file", file));
            OF_BASIC.iter().chain(OF_CIS).copied().chain(policy).collect()
        }
        _ => Vec::new(),
    };
    let mut expanded = Settings::default();
    for (name, value) in implied.into_iter().filter(|(name, _)| !settings.has_server_argument(name)) {
        // A test keeps the tables valid.
        let _ = expanded.set(name, Some(value).filter(|value| !value.is_empty()));
    }
    expanded.extend(settings.clone());
    expanded
}

/// Writes the files that the level needs into a server's data directory.
///
/// # Errors
/// I/O errors.
pub fn prepare_server(settings: &Settings, data: &Path) -> Result<()> {
    if is_cis(settings) {
        files::replace(&audit_policy(data), AUDIT_POLICY.as_bytes(), 0o600)
    } else {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::Daemon;

    fn expanded(text: &str) -> Settings {
        let mut settings = Settings::default();
        settings.add_text(text, Path::new("config.yaml")).unwrap();
        expand(&settings, Some(Path::new("/d")))
    }

    #[test]
    fn levels_stand_for_valid_settings() {
        let cis = expanded("hardening: cis");
        for (name, value) in OF_BASIC.iter().chain(OF_CIS) {
            assert_eq!(cis.text(name).as_deref(), Some(*value), "{name}");
        }
        assert_eq!(cis.text("audit-policy-file").as_deref(), Some("/d/audit-policy.yaml"));
        assert_eq!(expanded("hardening: basic").flags(Daemon::Server), ["--external-ip-ranges", ""]);
        for released in ["", "hardening: off"] {
            assert!(expanded(released).flags(Daemon::Server).is_empty());
            assert!(expanded(released).flags(Daemon::Agent).is_empty());
        }
    }

    #[test]
    fn settings_and_arguments_take_precedence_over_the_level() {
        let own = expanded(
            "hardening: cis\npod-max-pids: 100\nenable-admission-plugins: []\nserver-args: [--audit-log-maxage=7]\n",
        );
        assert_eq!(own.text("pod-max-pids").as_deref(), Some("100"));
        assert!(own.values("enable-admission-plugins").is_empty());
        assert_eq!(own.text("audit-log-maxage"), None);
    }
}
