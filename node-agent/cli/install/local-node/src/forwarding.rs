//! The sysctls of IP forwarding: the node agent turns it on, `skep reset` restores the former values.

use crate::entries;
use anyhow::{Context, Result};
use skep_configuration::{Paths, files};
use std::collections::BTreeMap;
use std::path::PathBuf;

/// Sysctls below `/proc/sys/net` that change with forwarding. They are restored in this order, because the first of each family changes
/// others.
const SYSCTLS: &[&str] = &["ipv4/ip_forward", "ipv4/conf/all/accept_redirects", "ipv6/conf/all/forwarding"];

/// The file with the former values. It is below `/run`, because sysctls do not survive a reboot either.
fn saved(paths: &Paths) -> PathBuf {
    paths.at("/run/skep/forwarding.json")
}

/// Saves the values, unless that was done since the last boot.
pub fn save(paths: &Paths) -> Result<()> {
    if saved(paths).exists() {
        return Ok(());
    }
    let interfaces = entries::names(&paths.at("/proc/sys/net/ipv6/conf"));
    let advertisements = interfaces.map(|name| format!("ipv6/conf/{name}/accept_ra"));
    let value = |name: String| {
        let text = std::fs::read_to_string(paths.at(&format!("/proc/sys/net/{name}"))).ok()?;
        Some((name, text.trim().to_owned()))
    };
    let values: BTreeMap<String, String> =
        SYSCTLS.iter().map(|&name| name.to_owned()).chain(advertisements).filter_map(value).collect();
    files::replace(&saved(paths), &serde_json::to_vec(&values)?, 0o600)
}

/// Restores the saved values, but not on a machine with a bridge: other software forwards packets there.
pub fn restore(paths: &Paths) -> Result<()> {
    let Ok(text) = std::fs::read(saved(paths)) else { return Ok(()) };
    if entries::paths(&paths.at("/sys/class/net")).any(|link| link.join("bridge").exists()) {
        return Ok(());
    }
    let mut values: BTreeMap<String, String> =
        serde_json::from_slice(&text).context("/run/skep/forwarding.json")?;
    let first: Vec<(String, String)> = SYSCTLS.iter().filter_map(|name| values.remove_entry(*name)).collect();
    for (name, value) in first.into_iter().chain(values) {
        let file = paths.at(&format!("/proc/sys/net/{name}"));
        // The interface may be gone, and writing has side effects even if the value is the same.
        if std::fs::read_to_string(&file).is_ok_and(|now| now.trim() != value) {
            std::fs::write(&file, &value)
                .with_context(|| format!("cannot write {value} to {}", file.display()))?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reset_restores_the_sysctls_of_forwarding() {
        let dir = std::env::temp_dir().join(format!("skep-forwarding-{}", std::process::id()));
        let paths = Paths::below(&dir);
        let write = |name: &str, value: &str| {
            let file = paths.at("/proc/sys/net").join(name);
            std::fs::create_dir_all(file.parent().unwrap()).unwrap();
            std::fs::write(file, value).unwrap();
        };
        let read = |name: &str| {
            std::fs::read_to_string(paths.at("/proc/sys/net").join(name)).unwrap().trim().to_owned()
        };
        write("ipv4/ip_forward", "0\n");
        write("ipv6/conf/eth0/accept_ra", "1\n");
        save(&paths).unwrap();
        write("ipv4/ip_forward", "1\n");
        write("ipv6/conf/eth0/accept_ra", "2\n");
        save(&paths).unwrap();
        restore(&paths).unwrap();
        assert_eq!(
            (read("ipv4/ip_forward"), read("ipv6/conf/eth0/accept_ra")),
            ("0".to_owned(), "1".to_owned())
        );

        write("ipv4/ip_forward", "1\n");
        std::fs::create_dir_all(paths.at("/sys/class/net/docker0/bridge")).unwrap();
        restore(&paths).unwrap();
        assert_eq!(read("ipv4/ip_forward"), "1", "other containers need it");
        std::fs::remove_dir_all(dir).unwrap();
    }
}
