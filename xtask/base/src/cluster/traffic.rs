//! Traffic counters of pods, read from the pinned eBPF maps, which works without the agent; and the commands that show more.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::Result;

use super::config::Config;

/// Traffic of a pod.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct Pod {
    /// Bytes it received.
    pub in_bytes: u64,
    /// Packets it received.
    pub in_packets: u64,
    /// Bytes it sent.
    pub out_bytes: u64,
    /// Packets it sent.
    pub out_packets: u64,
}

/// The pods of one namespace, by name.
///
/// # Errors
/// When the pins cannot be read.
pub fn pods(config: &Config, namespace: &str) -> Result<BTreeMap<String, Pod>> {
    let mut pods = BTreeMap::<String, Pod>::new();
    for node in &config.nodes {
        let counters =
            skep_dataplane::counters_from_pins(Path::new("/sys/fs/bpf"), &config.name, &node.name)?;
        for counted in counters.pods.iter().filter(|counted| counted.pod.namespace == namespace) {
            let (pod, traffic) = (pods.entry(counted.pod.name.clone()).or_default(), &counted.traffic);
            pod.in_bytes += traffic.rx_bytes;
            pod.in_packets += traffic.rx_packets;
            pod.out_bytes += traffic.tx_bytes;
            pod.out_packets += traffic.tx_packets;
        }
    }
    Ok(pods)
}

/// How to see who talks to whom; `map` is the address of the map, if it is served. The plugin also works without kubectl.
#[must_use]
pub fn commands(map: Option<&str>, has_kubectl: bool) -> String {
    let plugin = if has_kubectl { "kubectl skep" } else { "kubectl-skep" };
    let map = map.map_or_else(|| format!("{plugin} map"), str::to_owned);
    let (flows, width) = (format!("{plugin} flows"), map.len().max(plugin.len() + " flows".len()));
    format!(
        "To see who talks to whom:\n\n  {map:width$}    # the map, in a browser\n  {flows:width$}    # each connection as it happens"
    )
}

#[cfg(test)]
mod tests {
    use super::commands;

    #[test]
    fn traffic_can_be_seen_without_kubectl() {
        assert!(commands(None, true).contains("\n  kubectl skep map "));
        let without = commands(None, false);
        assert!(without.contains("\n  kubectl-skep map ") && !without.contains("kubectl skep"));
    }

    #[test]
    fn address_of_a_served_map_replaces_its_command() {
        let text = commands(Some("http://127.0.0.1:40123/"), true);
        assert!(text.contains("\n  http://127.0.0.1:40123/ ") && text.contains("\n  kubectl skep flows "));
        assert!(!text.contains("skep map"));
    }
}
