//! The API address: one address for all servers. Kubeconfigs and commands for people name it; Skep's own clients never depend on it.

use crate::api::{self, Api};
use crate::terminal;
use anyhow::{Result, ensure};
use skep_client::Config;
use skep_configuration::{Paths, Settings};
use skep_settings::api_address::KEY;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

/// Longest wait for the first holder of the address.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The addresses in the settings.
pub fn configured(settings: &Settings) -> Vec<IpAddr> {
    settings.values(KEY).iter().filter_map(|text| text.parse().ok()).collect()
}

/// The URL with the address that this machine's server was started with.
pub fn url(paths: &Paths) -> Option<String> {
    let current = Config::from_file(&paths.server_admin()).ok()?.server;
    (current != api::own_server(paths).ok()?.server).then_some(current)
}

/// Whether a server of this machine's cluster is ready at a URL.
pub fn is_served(paths: &Paths, url: &str) -> bool {
    api::own_server(paths).and_then(|own| Api::new(&own.at(url))).is_ok_and(|api| api.ready())
}

/// Waits until the address works, if there is one. The cluster does not need it, so a failure is only a warning.
pub fn await_holder(paths: &Paths) {
    let Some(url) = url(paths) else { return };
    let poll = || if is_served(paths, &url) { Ok(()) } else { Err("no node holds it yet".to_owned()) };
    if api::wait("the API address", TIMEOUT, poll).is_err() {
        terminal::report("warning", &unreachable(&url));
    }
}

fn unreachable(url: &str) -> String {
    format!(
        "the API address {url} does not answer: see `kubectl skep status --context direct`, and `journalctl -u skep-agent` on the servers"
    )
}

/// The addresses among the settings that the leader has published.
pub fn published(cluster: &BTreeMap<String, String>) -> &str {
    cluster.get(KEY).map_or("", String::as_str)
}

/// Why the settings of this machine's server do not fit a cluster that has the addresses `cluster`, separated by commas.
fn disagreement(settings: &Settings, cluster: &str) -> Option<String> {
    let theirs: Vec<IpAddr> = cluster.split(',').filter_map(|text| text.parse().ok()).collect();
    let shown = |text: &str| if text.is_empty() { "not set".to_owned() } else { text.to_owned() };
    let origin = settings.origin(KEY).map(|origin| format!(" ({origin})")).unwrap_or_default();
    (configured(settings) != theirs).then(|| {
        format!(
            "{KEY} is {} on this machine{origin}, but {} on the server that leads: give all servers the same setting, and run \
             `systemctl restart skep-server` on each one after a change",
            shown(&settings.text(KEY).unwrap_or_default()),
            shown(cluster)
        )
    })
}

/// The setting of a server that joins a cluster with the addresses `cluster`, if it does not have that setting yet.
pub fn of_joining_server(settings: &Settings, cluster: &str) -> Result<Settings> {
    let mut adopted = Settings::default();
    if settings.text(KEY).is_some() {
        let why = disagreement(settings, cluster).unwrap_or_default();
        ensure!(why.is_empty(), why);
    } else if !cluster.is_empty() {
        adopted.set(KEY, [cluster])?;
    }
    Ok(adopted)
}

/// The problems of the address on the machine of a server, for `skep status`.
pub fn problems(
    paths: &Paths,
    settings: &Settings,
    cluster: Option<&BTreeMap<String, String>>,
) -> Vec<String> {
    let differs = cluster.and_then(|cluster| disagreement(settings, published(cluster)));
    let silent = url(paths).filter(|url| !is_served(paths, url));
    differs.into_iter().chain(silent.as_deref().map(unreachable)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_joining_server_adopts_the_api_address_and_may_not_have_another() {
        let adopted = |own: &[&str], cluster: &str| {
            let mut settings = Settings::default();
            settings.set(KEY, own.iter().copied()).unwrap();
            of_joining_server(&settings, cluster).map(|new| new.text(KEY)).map_err(|error| error.to_string())
        };
        assert_eq!(adopted(&[], ""), Ok(None));
        assert_eq!(adopted(&[], "192.0.2.9,2001:db8::9"), Ok(Some("192.0.2.9,2001:db8::9".to_owned())));
        assert_eq!(adopted(&["2001:DB8:0::9"], "2001:db8::9"), Ok(None));
        assert!(adopted(&["192.0.2.8"], "192.0.2.9").unwrap_err().contains("but 192.0.2.9 on the server"));
        assert!(adopted(&["192.0.2.8"], "").unwrap_err().contains("but not set on the server"));
    }
}
