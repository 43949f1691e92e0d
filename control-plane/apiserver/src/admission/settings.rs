//! What administrators can choose about the built-in plugins.

use crate::alloc::Cidr;
use skep_api::podsecurity::Level;
use std::collections::BTreeSet;
use std::str::FromStr;

/// A plugin that is off unless it is named, as upstream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum OptionalPlugin {
    /// Pods pull their images at each start, so that they need the credentials for them.
    AlwaysPullImages,
    /// Services get no new `externalIPs`.
    DenyServiceExternalIps,
    /// Each namespace may write only so many events a second.
    EventRateLimit,
    /// Owner references need rights on the object and its owner.
    OwnerReferencesPermissionEnforcement,
}

impl OptionalPlugin {
    /// The plugins by upstream's names.
    const NAMES: [(&str, OptionalPlugin); 4] = [
        ("AlwaysPullImages", OptionalPlugin::AlwaysPullImages),
        ("DenyServiceExternalIPs", OptionalPlugin::DenyServiceExternalIps),
        ("EventRateLimit", OptionalPlugin::EventRateLimit),
        ("OwnerReferencesPermissionEnforcement", OptionalPlugin::OwnerReferencesPermissionEnforcement),
    ];
}

impl FromStr for OptionalPlugin {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let found = Self::NAMES.iter().find(|(name, _)| *name == text);
        found.map(|(_, plugin)| *plugin).ok_or_else(|| {
            let names = Self::NAMES.map(|(name, _)| name).join(", ");
            format!(
                "{text} cannot be turned on: choose from {names}; the other plugins of Skep are always on"
            )
        })
    }
}

/// Settings of the built-in plugins. The default is upstream's.
#[derive(Clone, Debug, Default)]
pub struct Settings {
    /// The optional plugins that are on.
    pub plugins: BTreeSet<OptionalPlugin>,
    /// The ranges from which Services may take `externalIPs`; none for any address.
    pub external_ip_ranges: Option<Vec<Cidr>>,
    /// The Pod Security level that is enforced in namespaces whose labels name none.
    pub pod_security_default: Option<Level>,
    /// Namespaces in which only their labels count.
    pub pod_security_exempt: Vec<String>,
}

impl Settings {
    /// The ranges of allowed `externalIPs`; none for any address.
    pub(super) fn external_ips(&self) -> Option<&[Cidr]> {
        match self.plugins.contains(&OptionalPlugin::DenyServiceExternalIps) {
            true => Some(&[]),
            false => self.external_ip_ranges.as_deref(),
        }
    }

    /// The default Pod Security level of a namespace.
    pub(super) fn pod_security(&self, namespace: &str) -> Option<Level> {
        self.pod_security_default.filter(|_| !self.pod_security_exempt.iter().any(|name| name == namespace))
    }
}
