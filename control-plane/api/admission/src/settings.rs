//! What administrators can choose about the built-in plugins.

use crate::Configuration;
use skep_base::cidr::IpNet;
use skep_kinds::podsecurity::Level;
use std::collections::BTreeSet;
use std::str::FromStr;

macro_rules! plugins {
    (on: $($on:ident)*; off: $($off:ident)*) => {
        /// An admission plugin, by upstream's name.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Plugin {
            $(#[doc = "On by default."] $on,)*
            $(#[doc = "Off by default."] $off,)*
        }

        const ON: &[Plugin] = &[$(Plugin::$on),*];
        const OFF: &[Plugin] = &[$(Plugin::$off),*];
    };
}

// As in kube-apiserver, except for NodeRestriction, which kubeadm and other installers turn on.
plugins! {
    on: NamespaceLifecycle LimitRanger ServiceAccount NodeRestriction TaintNodesByCondition
        PodSecurity Priority DefaultTolerationSeconds DefaultStorageClass StorageObjectInUseProtection
        PersistentVolumeClaimResize RuntimeClass CertificateApproval CertificateSigning ClusterTrustBundleAttest
        CertificateSubjectRestriction DefaultIngressClass PodTopologyLabels NodeDeclaredFeatureValidator PodResizeValidator
        MutatingAdmissionPolicy MutatingAdmissionWebhook ValidatingAdmissionPolicy ValidatingAdmissionWebhook ResourceQuota;
    off: AlwaysPullImages DenyServiceExternalIPs EventRateLimit OwnerReferencesPermissionEnforcement AlwaysAdmit
}

impl FromStr for Plugin {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let all = OFF.iter().chain(ON);
        all.clone().copied().find(|plugin| format!("{plugin:?}") == text).ok_or_else(|| {
            let names: Vec<String> = all.map(|plugin| format!("{plugin:?}")).collect();
            format!("Skep has no admission plugin {text}: choose from {}", names.join(", "))
        })
    }
}

/// Settings of the built-in plugins. The default is upstream's.
#[derive(Clone, Debug, Default)]
pub struct Settings {
    /// The plugins that are on besides the default ones.
    pub enabled: BTreeSet<Plugin>,
    /// The plugins that are off in any case.
    pub disabled: BTreeSet<Plugin>,
    /// The ranges from which Services may take `externalIPs`; none for any address.
    pub external_ip_ranges: Option<Vec<IpNet>>,
    /// The Pod Security level that is enforced in namespaces whose labels name none.
    pub pod_security_default: Option<Level>,
    /// Namespaces to which that level does not apply.
    pub pod_security_exempt: Vec<String>,
    /// The AdmissionConfiguration.
    pub configuration: Configuration,
}

impl Settings {
    pub(crate) fn has(&self, plugin: Plugin) -> bool {
        !self.disabled.contains(&plugin) && (!OFF.contains(&plugin) || self.enabled.contains(&plugin))
    }

    /// The ranges of allowed `externalIPs`; none for any address.
    pub(crate) fn external_ips(&self) -> Option<&[IpNet]> {
        match self.has(Plugin::DenyServiceExternalIPs) {
            true => Some(&[]),
            false => self.external_ip_ranges.as_deref(),
        }
    }

    /// The default Pod Security level of a namespace.
    pub(crate) fn pod_security(&self, namespace: &str) -> Option<Level> {
        self.pod_security_default.filter(|_| !self.pod_security_exempt.iter().any(|name| name == namespace))
    }
}
