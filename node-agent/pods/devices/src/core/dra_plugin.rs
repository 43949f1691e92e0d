//! Messages to drivers whose devices pods get by ResourceClaims: `v1` and `v1beta1` of `k8s.io/kubelet/pkg/apis/dra`, which differ only in
//! the paths of their methods.

use prost::Message;
use serde::{Deserialize, Serialize};
use skep_pods_plugins::grpc::rpc::Call;
use skep_pods_plugins::messages::Plugin;
use std::collections::BTreeMap;

/// The type of these plugins.
pub const KIND: &str = "DRAPlugin";

/// Declares the requests of a version.
macro_rules! requests {
    ($version:literal, $prepare:ident, $unprepare:ident) => {
        /// Asks a driver to make the devices of claims usable on this node.
        #[derive(Clone, PartialEq, Eq, Message)]
        pub struct $prepare {
            /// The claims.
            #[prost(message, repeated, tag = "1")]
            pub claims: Vec<Claim>,
        }

        impl Call for $prepare {
            const PATH: &'static str =
                concat!("/k8s.io.kubelet.pkg.apis.dra.", $version, ".DRAPlugin/NodePrepareResources");
            type Answer = PrepareResponse;
        }

        /// Tells a driver that no pod on this node uses the claims any more.
        #[derive(Clone, PartialEq, Eq, Message)]
        pub struct $unprepare {
            /// The claims.
            #[prost(message, repeated, tag = "1")]
            pub claims: Vec<Claim>,
        }

        impl Call for $unprepare {
            const PATH: &'static str =
                concat!("/k8s.io.kubelet.pkg.apis.dra.", $version, ".DRAPlugin/NodeUnprepareResources");
            type Answer = UnprepareResponse;
        }
    };
}

requests!("v1", PrepareRequest, UnprepareRequest);
requests!("v1beta1", PrepareBetaRequest, UnprepareBetaRequest);

/// A ResourceClaim.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Claim {
    /// Its namespace.
    #[prost(string, tag = "1")]
    pub namespace: String,
    /// Its uid.
    #[prost(string, tag = "2")]
    pub uid: String,
    /// Its name.
    #[prost(string, tag = "3")]
    pub name: String,
}

/// The results by uid of the claim.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct PrepareResponse {
    /// One for each claim.
    #[prost(btree_map = "string, message", tag = "1")]
    pub claims: BTreeMap<String, PrepareResult>,
}

/// The devices of a claim, or why they cannot be used.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct PrepareResult {
    /// The devices.
    #[prost(message, repeated, tag = "1")]
    pub devices: Vec<ClaimedDevice>,
    /// The error; empty if there is none.
    #[prost(string, tag = "2")]
    pub error: String,
}

/// A device that containers can use.
#[derive(Clone, PartialEq, Eq, Message, Serialize, Deserialize)]
pub struct ClaimedDevice {
    /// The requests of the claim for which it was allocated; none if it is for all of them.
    #[prost(string, repeated, tag = "1")]
    pub requests: Vec<String>,
    /// Its pool.
    #[prost(string, tag = "2")]
    pub pool: String,
    /// Its name in the pool.
    #[prost(string, tag = "3")]
    pub device: String,
    /// Names of the Container Device Interface (CDI), such as `vendor.com/gpu=0`.
    #[prost(string, repeated, tag = "4")]
    pub cdi_devices: Vec<String>,
    /// Which share of the device it is, if several claims use it.
    #[prost(string, optional, tag = "5")]
    pub share_id: Option<String>,
}

/// The results by uid of the claim.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct UnprepareResponse {
    /// One for each claim.
    #[prost(btree_map = "string, message", tag = "1")]
    pub claims: BTreeMap<String, UnprepareResult>,
}

/// Why a claim is still in use.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct UnprepareResult {
    /// The error; empty if there is none.
    #[prost(string, tag = "1")]
    pub error: String,
}

/// A version of the messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Version {
    /// `v1`
    V1,
    /// `v1beta1`
    V1Beta1,
}

impl Version {
    /// The version in which to talk to a plugin.
    pub fn of(plugin: &Plugin) -> Result<Self, String> {
        let offers = |service: &str| plugin.versions.iter().any(|version| version == service);
        match (offers("v1.DRAPlugin"), offers("v1beta1.DRAPlugin")) {
            (true, _) => Ok(Self::V1),
            (false, true) => Ok(Self::V1Beta1),
            (false, false) => Err(format!(
                "the DRA driver {} offers the services {:?}; this node needs v1.DRAPlugin or v1beta1.DRAPlugin: update the driver",
                plugin.name, plugin.versions
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_pods_plugins::messages::PluginInfo;
    use std::path::Path;

    #[test]
    fn messages_have_the_field_numbers_of_the_api() {
        let claim = Claim { namespace: "n".into(), uid: "u".into(), name: "c".into() };
        let request = PrepareRequest { claims: vec![claim] };
        assert_eq!(request.encode_to_vec(), b"\x0a\x09\x0a\x01n\x12\x01u\x1a\x01c");
        // A map entry: the uid, then a result with one device.
        let response = b"\x0a\x1b\x0a\x01u\x12\x16\x0a\x14\x0a\x01r\x12\x01p\x1a\x01d\x22\x06v/c=gp\x2a\x01s";
        let response = PrepareResponse::decode(&response[..]).unwrap();
        let device = &response.claims["u"].devices[0];
        assert_eq!((device.requests.as_slice(), device.pool.as_str()), (&["r".to_owned()][..], "p"));
        assert_eq!(
            (device.device.as_str(), device.cdi_devices.as_slice()),
            ("d", &["v/c=gp".to_owned()][..])
        );
        assert_eq!(device.share_id.as_deref(), Some("s"));
        let failed = UnprepareResponse::decode(&b"\x0a\x08\x0a\x01u\x12\x03\x0a\x01e"[..]).unwrap();
        assert_eq!(failed.claims["u"].error, "e");
    }

    #[test]
    fn the_newest_common_version_is_used() {
        let version = |services: &[&str]| {
            let supported_versions = services.iter().map(|&service| service.to_owned()).collect();
            Version::of(&Plugin::new(
                Path::new("/r"),
                &PluginInfo { supported_versions, ..PluginInfo::default() },
            ))
        };
        assert_eq!(version(&["v1beta1.DRAPlugin", "v1.DRAPlugin"]), Ok(Version::V1));
        assert_eq!(version(&["v1beta1.DRAPlugin"]), Ok(Version::V1Beta1));
        assert!(version(&["v1alpha4.Node"]).unwrap_err().contains("update the driver"));
    }
}
