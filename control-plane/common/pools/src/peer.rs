//! The kind BGPPeer.

use crate::fields::{self, Community};
use serde_json::Value;
use skep_base::cidr::IpNet;
use skep_object::validation::{At, Errors, text};
use skep_object::{FieldError, LabelSelector, Object};
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::sync::Arc;

/// The namespace of [`PASSWORDS_NAME`].
pub const PASSWORDS_NAMESPACE: &str = "kube-system";
/// The one Secret with the passwords of all peers. A BGPPeer names only a key, so it cannot make nodes read another Secret.
pub const PASSWORDS_NAME: &str = "skep-bgp-passwords";

/// The AS number that stands in for one of four bytes (RFC 6793).
const AS_TRANS: u32 = 23456;

/// A router to which nodes announce routes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BgpPeer {
    /// The name of the object.
    pub name: String,
    /// The router's address.
    pub address: IpAddr,
    /// Its TCP port.
    pub port: u16,
    /// Its AS number.
    pub peer_as: u32,
    /// The AS number of the nodes.
    pub local_as: u32,
    /// The nodes that connect to the router.
    pub node_selector: LabelSelector,
    /// The address from which a node connects, of the same family as the router's.
    pub source_address: Option<IpAddr>,
    /// The key of the password in the Secret [`PASSWORDS_NAME`].
    pub password_key: Option<String>,
    /// The hold time that nodes propose.
    pub hold_seconds: u16,
    /// How long the router keeps the routes of a node whose agent restarts; 0 turns graceful restart off.
    pub restart_seconds: u16,
    /// The communities of all routes to this router.
    pub communities: Vec<Community>,
    /// The names of the AddressPools whose addresses this router gets; empty for all.
    pub pools: Vec<String>,
    /// Whether it gets the API address.
    pub announce_api: bool,
    /// Whether each node announces its pod ranges.
    pub announce_pods: bool,
    /// The networks that pods then reach without SNAT.
    pub no_snat: Vec<IpNet>,
}

impl BgpPeer {
    /// Whether the router gets the addresses of a pool.
    pub fn gets(&self, pool: &crate::Pool) -> bool {
        pool.bgp && (self.pools.is_empty() || self.pools.contains(&pool.name))
    }

    /// Parses a BGPPeer.
    pub fn parse(object: &Value) -> Result<BgpPeer, Vec<FieldError>> {
        let (root, mut errors) = (At::root(object), Errors::new());
        let spec = root.get("spec");
        let (source, key) = (spec.get("sourceAddress"), spec.get("passwordKey"));
        errors.optional_text(&key, text::config_key);
        let peer = BgpPeer {
            name: root.get("metadata").get("name").text().to_owned(),
            address: address(&mut errors, &spec.get("address")),
            port: number(&mut errors, &spec.get("port"), 1..=u16::MAX, 179),
            peer_as: as_number(&mut errors, &spec.get("peerAS")),
            local_as: as_number(&mut errors, &spec.get("localAS")),
            node_selector: fields::label_selector(&mut errors, &spec.get("nodeSelector")),
            source_address: (!source.is_empty()).then(|| address(&mut errors, &source)),
            password_key: (!key.is_empty()).then(|| key.text().to_owned()),
            hold_seconds: number(&mut errors, &spec.get("holdTimeSeconds"), 3..=u16::MAX, 9),
            restart_seconds: number(&mut errors, &spec.get("gracefulRestartSeconds"), 0..=4095, 120),
            communities: fields::communities(&mut errors, &spec),
            pools: fields::list(&mut errors, &spec.get("addressPools"), |name| Ok(name.to_owned())),
            announce_api: spec.get("announceAPIAddress").value() != Some(&Value::Bool(false)),
            announce_pods: spec.get("announcePodCIDRs").is_true(),
            no_snat: fields::list(&mut errors, &spec.get("noSNAT"), fields::network),
        };
        if errors.is_empty() && peer.source_address.is_some_and(|own| own.is_ipv4() != peer.address.is_ipv4())
        {
            errors.invalid(&source, "must be of the same IP family as `address`");
        }
        if !peer.announce_pods && !peer.no_snat.is_empty() {
            errors.forbidden(
                &spec.get("noSNAT"),
                "needs `announcePodCIDRs: true`, or replies cannot reach the pods",
            );
        }
        fields::unless(errors, peer)
    }

    /// The peer of a version of an object, which is parsed once; `None` if it is invalid.
    pub fn of(object: &Object) -> Option<Arc<BgpPeer>> {
        fields::cached(object, "BGPPeer", BgpPeer::parse)
    }
}

fn address(errors: &mut Errors, at: &At<'_, '_>) -> IpAddr {
    let address = at.text().parse().unwrap_or(IpAddr::from([0; 4])).to_canonical();
    let is_link_local = matches!(address, IpAddr::V6(address) if address.is_unicast_link_local());
    if at.is_empty() {
        errors.required(at, "the router's IP address");
    } else if address.is_unspecified() || address.is_multicast() || is_link_local {
        errors.invalid(at, "must be a unicast IP address, and not in fe80::/10");
    }
    address
}

fn number(errors: &mut Errors, at: &At<'_, '_>, allowed: RangeInclusive<u16>, default: u16) -> u16 {
    errors.in_range(at, (*allowed.start()).into(), (*allowed.end()).into());
    at.int().and_then(|number| number.try_into().ok()).unwrap_or(default)
}

fn as_number(errors: &mut Errors, at: &At<'_, '_>) -> u32 {
    let number = at.int().and_then(|number| number.try_into().ok()).unwrap_or(0);
    if !at.present() {
        errors.required(at, "an AS number; 64512 to 65534 are for private use");
    } else if matches!(number, 0 | AS_TRANS | u32::MAX) {
        errors.invalid(at, format!("must be an AS number from 1 to 4294967294, other than {AS_TRANS}"));
    }
    number
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn least() -> Value {
        json!({"spec": {"address": "10.0.0.1", "peerAS": 65000, "localAS": 4_200_000_000_u32}})
    }

    #[test]
    fn a_peer_needs_only_an_address_and_two_as_numbers() {
        let peer = BgpPeer::parse(&least()).unwrap();
        assert_eq!((peer.port, peer.local_as, peer.password_key), (179, 4_200_000_000, None));
    }

    #[test]
    fn each_invalid_field_is_named() {
        for (field, value) in [
            ("address", Value::Null),
            ("address", json!("router")),
            ("address", json!("fe80::1")),
            ("port", json!(0)),
            ("peerAS", Value::Null),
            ("peerAS", json!(23456)),
            ("localAS", json!(1_u64 << 32)),
            ("sourceAddress", json!("fd00::1")),
            ("passwordKey", json!("../other")),
            ("holdTimeSeconds", json!(2)),
            ("gracefulRestartSeconds", json!(4096)),
            ("communities", json!(vec!["1:1"; 33])),
            ("noSNAT", json!(["10.0.0.0/8"])),
        ] {
            let mut object = least();
            object["spec"][field] = value;
            let errors = BgpPeer::parse(&object).unwrap_err();
            assert!(errors.iter().all(|error| error.path.as_str() == format!("spec.{field}")), "{errors:?}");
        }
    }
}
