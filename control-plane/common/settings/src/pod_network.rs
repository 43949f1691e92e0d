//! The settings `pod-network` and `service-proxy`: which parts of a node's network Skep provides, and which settings need them.

use crate::default_of;

/// Name of the setting that says who connects pods.
pub const NETWORK: &str = "pod-network";
/// Name of the setting that says whether Skep serves Services.
pub const PROXY: &str = "service-proxy";

/// The settings whose other values than the default need Skep's pod network.
const NEED_NETWORK: [&str; 4] = ["host-routing", "mtu", "pod-encryption", "tunnel-port"];
/// The settings whose other values than the default need Skep's eBPF programs.
const NEED_PROXY: [&str; 6] =
    ["api-address", "lb-mode", "otlp-flows-url", "otlp-metrics-url", "request-metrics", "xdp"];

/// What Skep does for the network of a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum NetworkMode {
    /// Skep connects pods, enforces network policies and serves Services.
    #[default]
    Skep,
    /// Another CNI plugin connects pods, and Skep serves Services.
    ServicesOnly,
    /// Other programs do both, and the agent loads no eBPF program.
    External,
}

impl NetworkMode {
    /// The mode of a machine. `value` returns a setting, if it is set.
    ///
    /// # Errors
    /// When a setting cannot work in that mode; with the remedy.
    pub fn read(value: impl Fn(&str) -> Option<String>) -> Result<Self, String> {
        let changed = |name: &str| value(name).filter(|value| value != default_of(name));
        let mode = match (changed(NETWORK), changed(PROXY)) {
            (None, None) => return Ok(Self::Skep),
            (None, Some(_)) => {
                return Err(format!(
                    "{PROXY} off needs {NETWORK} external: set that too, or set {PROXY} to on"
                ));
            }
            (Some(_), None) => Self::ServicesOnly,
            (Some(_), Some(_)) => Self::External,
        };
        let first = |names: &[&'static str]| names.iter().copied().find(|name| changed(name).is_some());
        match (first(&NEED_NETWORK), first(&NEED_PROXY)) {
            (Some(name), _) => Err(format!(
                "{name} needs {NETWORK} skep: give {name} its default, and configure the CNI plugin instead"
            )),
            (None, Some(name)) if mode == Self::External => {
                Err(format!("{name} needs Skep's eBPF programs: remove {name}, or set {PROXY} to on"))
            }
            (None, _) => Ok(mode),
        }
    }

    /// What Skep does not do in this mode.
    #[must_use]
    pub const fn limitation(self) -> Option<&'static str> {
        match self {
            Self::Skep => None,
            Self::ServicesOnly => Some(
                "pod-network is external: Skep enforces no network policies, does not check the routes between pods, and sees \
                 neither their UDP traffic nor dropped packets",
            ),
            Self::External => Some(
                "service-proxy is off: Skep enforces no network policies, serves no Services, gives load balancers no addresses, and sees no \
                 traffic of pods",
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(line: &str) -> Result<NetworkMode, String> {
        let pairs = || line.split(' ').filter_map(|pair| pair.split_once('='));
        NetworkMode::read(|name| pairs().find(|(key, _)| *key == name).map(|(_, value)| value.to_owned()))
    }

    #[test]
    fn settings_that_cannot_work_in_a_mode_are_refused() {
        assert!(NEED_PROXY.iter().chain(&NEED_NETWORK).all(|name| crate::find(name).is_some()));
        for (line, mode) in [
            ("", NetworkMode::Skep),
            ("pod-network=skep service-proxy=on pod-encryption=wireguard xdp=auto", NetworkMode::Skep),
            ("pod-network=external api-address=192.0.2.9 pod-encryption=off", NetworkMode::ServicesOnly),
            ("pod-network=external service-proxy=off xdp=off lb-mode=snat", NetworkMode::External),
        ] {
            assert_eq!(read(line), Ok(mode), "{line}");
        }
        for (line, cause) in [
            ("service-proxy=off", "service-proxy off needs pod-network external"),
            ("pod-network=external pod-encryption=wireguard", "pod-encryption needs"),
            ("pod-network=external mtu=1400", "mtu needs"),
            ("pod-network=external service-proxy=off pod-encryption=wireguard", "pod-encryption needs"),
            ("pod-network=external service-proxy=off api-address=192.0.2.9", "api-address needs"),
            ("pod-network=external service-proxy=off request-metrics=true", "request-metrics needs"),
        ] {
            assert!(read(line).unwrap_err().starts_with(cause), "{line}");
        }
    }
}
