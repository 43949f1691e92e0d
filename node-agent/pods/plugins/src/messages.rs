//! Plugins register with the node by a socket in a directory. The messages are those of `pluginregistration` v1.
//! Source: `pkg/kubelet/pluginmanager`, `k8s.io/kubelet/pkg/apis/pluginregistration`. Pure: no clock or I/O.

use crate::grpc::rpc::{Call, Empty};
use prost::Message;
use std::path::{Path, PathBuf};

/// Asks a plugin what it is.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct InfoRequest {}

impl Call for InfoRequest {
    const PATH: &'static str = "/pluginregistration.Registration/GetInfo";
    type Answer = PluginInfo;
}

/// What a plugin is.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct PluginInfo {
    /// Type: `CSIPlugin`, `DevicePlugin` or another one.
    #[prost(string, tag = "1")]
    pub kind: String,
    /// Name, unique within the type.
    #[prost(string, tag = "2")]
    pub name: String,
    /// Path of the socket where it serves; empty if that is the registration socket.
    #[prost(string, tag = "3")]
    pub endpoint: String,
    /// Versions of the API of its type.
    #[prost(string, repeated, tag = "4")]
    pub supported_versions: Vec<String>,
}

/// Tells a plugin whether the node uses it.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct RegistrationStatus {
    /// Whether it is registered.
    #[prost(bool, tag = "1")]
    pub plugin_registered: bool,
    /// Why not.
    #[prost(string, tag = "2")]
    pub error: String,
}

impl Call for RegistrationStatus {
    const PATH: &'static str = "/pluginregistration.Registration/NotifyRegistrationStatus";
    type Answer = Empty;
}

/// A plugin that has registered.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Plugin {
    /// Its name.
    pub name: String,
    /// The socket where it serves.
    pub endpoint: PathBuf,
    /// The socket by which it registered.
    pub registration: PathBuf,
    /// Versions of the API of its type.
    pub versions: Vec<String>,
}

impl Plugin {
    /// The plugin behind a registration socket.
    pub fn new(registration: &Path, info: &PluginInfo) -> Self {
        let endpoint = info.endpoint.strip_prefix("unix://").unwrap_or(&info.endpoint);
        Self {
            name: info.name.clone(),
            endpoint: if endpoint.is_empty() { registration.into() } else { endpoint.into() },
            registration: registration.into(),
            versions: info.supported_versions.clone(),
        }
    }

    /// Whether it supports this major version of its API. Versions have the form `1.5.0` or `v1`.
    pub fn supports(&self, major: &str) -> bool {
        self.versions.iter().any(|version| {
            let version = version.strip_prefix('v').unwrap_or(version);
            version.split('.').next() == Some(major)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plugins_without_an_endpoint_serve_at_their_registration_socket() {
        let at = Path::new("/r/a.sock");
        let mut info = PluginInfo { name: "a".into(), ..PluginInfo::default() };
        assert_eq!(Plugin::new(at, &info).endpoint, at);
        for endpoint in ["/p/csi.sock", "unix:///p/csi.sock"] {
            info.endpoint = endpoint.into();
            assert_eq!(Plugin::new(at, &info).endpoint, Path::new("/p/csi.sock"));
        }
    }

    #[test]
    fn a_version_is_found_in_all_forms() {
        let plugin = |versions: &[&str]| {
            let versions = versions.iter().map(|&version| version.to_owned()).collect();
            Plugin::new(
                Path::new("/r"),
                &PluginInfo { supported_versions: versions, ..PluginInfo::default() },
            )
        };
        for versions in [&["1.0.0"][..], &["0.3.0", "1.9"], &["v1"], &["1"]] {
            assert!(plugin(versions).supports("1"), "{versions:?}");
        }
        for versions in [&[][..], &["0.3.0"], &["10.0.0"], &["v1beta1"], &["2.1.0"]] {
            assert!(!plugin(versions).supports("1"), "{versions:?}");
        }
    }

    #[test]
    fn messages_have_the_fields_that_plugins_expect() {
        let status = RegistrationStatus { plugin_registered: true, error: "e".into() };
        assert_eq!(status.encode_to_vec(), b"\x08\x01\x12\x01e");
        let info = PluginInfo::decode(&b"\x0a\x01t\x12\x01n\x1a\x01s\x22\x011\x22\x012"[..]).unwrap();
        assert_eq!((info.kind.as_str(), info.name.as_str(), info.endpoint.as_str()), ("t", "n", "s"));
        assert_eq!(info.supported_versions, ["1", "2"]);
    }
}
