//! Network settings (sysctls) of the host that the agent depends on, and whether the host shuts down.

use crate::status::{AgentStatus, Subject};
use crate::uplink::Uplinks;
use anyhow::Context as _;
use rtnetlink::MulticastGroup;
use skep_pod_interfaces::Network;
use skep_pod_interfaces::monitor::Monitor;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::sync::watch;

const SETTINGS: &str = "/proc/sys/net";
const FORWARD: &str = "ipv4/ip_forward";
const FORWARD6: &str = "ipv6/conf/all/forwarding";

/// Interval between checks if no change is reported.
const PERIOD: Duration = Duration::from_secs(30);
/// Delay after a change: programs usually change several settings.
const PAUSE: Duration = Duration::from_millis(50);

/// Files and directories from which `sysctl --system` and systemd-sysctl read settings (sysctl.d(5)).
const SYSCTL_FILES: [&str; 6] = [
    "/etc/sysctl.conf",
    "/etc/sysctl.d",
    "/run/sysctl.d",
    "/usr/local/lib/sysctl.d",
    "/usr/lib/sysctl.d",
    "/lib/sysctl.d",
];

fn read(name: &str) -> String {
    std::fs::read_to_string(Path::new(SETTINGS).join(name)).unwrap_or_default().trim().to_owned()
}

fn set(name: &str, value: &str) -> anyhow::Result<()> {
    let at = Path::new(SETTINGS).join(name);
    std::fs::write(&at, value).with_context(|| at.display().to_string())
}

/// Lets an interface accept packets whose replies leave by another one, also if the host demands strict filtering.
pub(crate) fn allow_asymmetric_paths(interface: &str) -> anyhow::Result<()> {
    set(&format!("ipv4/conf/{interface}/rp_filter"), "2")
}

/// With IPv6 forwarding enabled, Linux ignores router advertisements unless `accept_ra` is 2
/// (Documentation/networking/ip-sysctl.rst), and removes the default routes that they announced.
fn accept_router_advertisements(uplinks: &Uplinks) -> anyhow::Result<()> {
    for uplink in uplinks.main.iter().map(|(_, name)| name).chain(&uplinks.v6_defaults) {
        let name = format!("ipv6/conf/{uplink}/accept_ra");
        if read(&name) == "1" {
            set(&name, "2")?;
        }
    }
    Ok(())
}

/// Enables IP forwarding.
pub(crate) fn enable_forwarding(v6: bool, uplinks: &Uplinks) -> anyhow::Result<()> {
    set(FORWARD, "1")?;
    if !v6 || !skep_pod_interfaces::veth::has_ipv6() {
        return Ok(());
    }
    accept_router_advertisements(uplinks)?;
    set(FORWARD6, "1")
}

/// Enables IP forwarding again whenever another program disables it: pods could reach only their own node.
pub(crate) async fn keep_forwarding(v6: bool, uplinks: watch::Receiver<Uplinks>, status: AgentStatus) {
    let mut monitor = Monitor::open(&[MulticastGroup::Ipv4Netconf, MulticastGroup::Ipv6Netconf]);
    let v6 = v6 && skep_pod_interfaces::veth::has_ipv6();
    loop {
        let lost: Vec<&str> = [FORWARD, FORWARD6].into_iter().take(1 + usize::from(v6)).collect();
        let lost: Vec<&str> = lost.into_iter().filter(|name| read(name) != "1").collect();
        let mut problem = None;
        let known = uplinks.borrow().clone();
        // Uplinks may have been created or replaced since forwarding was enabled.
        if v6 && let Err(error) = accept_router_advertisements(&known) {
            tracing::warn!(
                error = format!("{error:#}"),
                "cannot enable router advertisements; the IPv6 default route may expire"
            );
        }
        if !lost.is_empty() {
            let what = lost.iter().map(|name| format!("net.{}", name.replace('/', "."))).collect::<Vec<_>>();
            let (what, cause) = (what.join(" and "), cause(&sysctl_files(), &lost));
            match enable_forwarding(v6, &known) {
                Ok(()) => tracing::warn!(
                    "{what} was set to 0 {cause}, which disconnects pods from other nodes and the Internet; set back to 1"
                ),
                Err(error) => {
                    problem = Some(format!(
                        "pods cannot reach other nodes: {what} was set to 0 {cause} and cannot be set back to 1: {error:#}"
                    ));
                }
            }
        }
        if let Some(problem) = &problem {
            tracing::error!("{problem}");
        }
        status.set_problems(Subject::Forwarding, problem.into_iter().collect());
        let _ = tokio::time::timeout(PERIOD, monitor.changed(PAUSE, |_| true)).await;
    }
}

/// Reports a CNI configuration that the container runtime uses instead of Skep's. (The node is then not ready.)
pub(crate) async fn check_network_plugin(network: Network, status: AgentStatus) {
    loop {
        status.set_problems(Subject::PodNetwork, network.conflicting_config().into_iter().collect());
        tokio::time::sleep(Duration::from_secs(10)).await;
    }
}

/// The files of [`SYSCTL_FILES`] with their contents.
fn sysctl_files() -> Vec<(PathBuf, String)> {
    let files = SYSCTL_FILES.iter().flat_map(|place| match std::fs::read_dir(place) {
        Ok(entries) => entries.flatten().map(|entry| entry.path()).collect(),
        Err(_) => vec![PathBuf::from(place)],
    });
    files.filter_map(|path| Some((path.clone(), std::fs::read_to_string(path).ok()?))).collect()
}

/// What sets a setting to 0. Names the file if there is one, since it is applied again when packages are
/// installed.
fn cause(files: &[(PathBuf, String)], lost: &[&str]) -> String {
    let is_meant = |key: &str| {
        let key = key.trim().trim_start_matches('-').replace('.', "/");
        let key = key.strip_prefix("net/").unwrap_or_default();
        lost.contains(&key) || key == "ipv4/conf/all/forwarding" && lost.contains(&FORWARD)
    };
    let stops = |text: &String| {
        let mut lines = text.lines().filter_map(|line| line.split_once('='));
        lines.any(|(key, value)| value.trim() == "0" && is_meant(key))
    };
    match files.iter().find(|(_, text)| stops(text)) {
        Some((file, _)) => format!("by {} (remove that line)", file.display()),
        None => "by another program".to_owned(),
    }
}

/// The unspecified address: `::`, which includes IPv4, if the kernel supports IPv6.
pub(crate) fn unspecified_address() -> IpAddr {
    if skep_pod_interfaces::veth::has_ipv6() {
        Ipv6Addr::UNSPECIFIED.into()
    } else {
        Ipv4Addr::UNSPECIFIED.into()
    }
}

/// Whether systemd is shutting the machine down.
pub(crate) async fn is_stopping() -> bool {
    let ask = || std::process::Command::new("systemctl").arg("is-system-running").output();
    let answer = tokio::time::timeout(Duration::from_secs(1), tokio::task::spawn_blocking(ask)).await;
    matches!(answer, Ok(Ok(Ok(output))) if output.stdout == b"stopping\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::routes::isolated::{interface, isolated};

    #[test]
    fn names_the_file_that_disables_forwarding() {
        let file = |path: &str, text: &str| (PathBuf::from(path), text.to_owned());
        let files = [
            file(
                "/etc/sysctl.d/10-a.conf",
                "# net.ipv4.ip_forward=0\nnet.ipv4.ip_forward = 1\nvm.swappiness=0",
            ),
            file("/etc/sysctl.d/50-hardening.conf", "kernel.sysrq=0\n-net.ipv4.conf.all.forwarding = 0\n"),
            file("/etc/sysctl.d/60-v6.conf", "net/ipv6/conf/all/forwarding=0"),
        ];
        let hardening = "by /etc/sysctl.d/50-hardening.conf (remove that line)";
        assert_eq!(cause(&files, &[FORWARD, FORWARD6]), hardening);
        assert_eq!(cause(&files, &[FORWARD6]), "by /etc/sysctl.d/60-v6.conf (remove that line)");
        assert_eq!(cause(&files[..1], &[FORWARD]), "by another program");
    }

    #[test]
    fn advertised_default_routes_stay() {
        isolated(async || {
            let names = ["eth0", "eth1", "eth2"];
            let setting = |name: &str| format!("ipv6/conf/{name}/accept_ra");
            for name in names {
                interface(name, "192.0.2.1/24").await;
                set(&setting(name), "1").unwrap();
            }
            let main = Some((2, "eth0".to_owned()));
            let uplinks = Uplinks { main, v6_defaults: vec!["eth1".to_owned()], ..Uplinks::default() };
            enable_forwarding(true, &uplinks).unwrap();
            assert_eq!(names.map(|name| read(&setting(name))), ["2", "2", "1"]);
        });
    }

    #[test]
    fn forwarding_is_enabled_again() {
        isolated(async || {
            let mut monitor = Monitor::open(&[MulticastGroup::Ipv4Netconf, MulticastGroup::Ipv6Netconf]);
            let (_publish, uplinks) = watch::channel(Uplinks::default());
            tokio::spawn(keep_forwarding(true, uplinks, AgentStatus::default()));
            for name in [FORWARD, FORWARD, FORWARD6] {
                std::fs::write(Path::new(SETTINGS).join(name), "0").unwrap();
                while read(FORWARD) != "1" || read(FORWARD6) != "1" {
                    monitor.changed(Duration::ZERO, |_| true).await;
                }
            }
        });
    }
}
