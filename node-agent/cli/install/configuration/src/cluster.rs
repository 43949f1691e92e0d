//! Settings that all machines of a cluster share, and the identity of a node.

use crate::settings::{KEYS, Scope, Settings};
use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};
use skep_base::cidr;
use std::collections::BTreeMap;
use std::net::IpAddr;

/// Settings that are the same for every daemon of a cluster. As JSON it has the keys of the ConfigMap `kube-system/skep-config`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct Cluster {
    /// Name under which eBPF programs are pinned.
    pub name: String,
    /// Addresses of pods: a range, or one of each family with a comma between them.
    pub cluster_cidr: String,
    /// Further ranges of pods that the cluster had when this machine joined, separated by commas. The daemons follow them by themselves.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub added_cluster_cidrs: String,
    /// Addresses of Services, in the form of `cluster_cidr`.
    pub service_cluster_ip_range: String,
    /// Address of the cluster's DNS; empty without one.
    pub cluster_dns: String,
    /// Port on which every node's DNS server answers.
    pub cluster_dns_port: u16,
    /// Domain of the cluster.
    pub cluster_domain: String,
    /// The setting `hardening` of machines that do not have it themselves; none in clusters of earlier versions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hardening: Option<String>,
    /// The same for settings of the agent, unless they have their defaults. The machine of `skep init` has them in its files.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub inherited: BTreeMap<String, String>,
}

impl Cluster {
    /// Name of the cluster on installed machines.
    pub const NAME: &str = "skep";

    /// The cluster that settings describe.
    ///
    /// # Errors
    /// When the Service range has no tenth address.
    pub fn from_settings(settings: &Settings) -> Result<Self> {
        let services = settings.text_or_default("service-cluster-ip-range");
        let cluster_dns = match settings.text("cluster-dns") {
            Some(address) => address,
            None => tenth(&services)
                .with_context(|| {
                    format!("the Service range {services} has no tenth address for the cluster DNS: choose a larger range")
                })?
                .to_string(),
        };
        Ok(Cluster {
            name: Self::NAME.to_owned(),
            cluster_cidr: settings.text_or_default("cluster-cidr"),
            added_cluster_cidrs: String::new(),
            service_cluster_ip_range: services,
            cluster_dns,
            cluster_dns_port: settings.port("cluster-dns-port"),
            cluster_domain: settings.text_or_default("cluster-domain"),
            hardening: None,
            inherited: BTreeMap::new(),
        })
    }

    /// The cluster that its ConfigMap `skep-config` describes.
    ///
    /// # Errors
    /// When a key is missing or malformed.
    pub fn from_config_map(data: &BTreeMap<String, String>) -> Result<Self> {
        let text = |name: &str| data.get(name).cloned().with_context(|| format!("the key {name} is missing"));
        let inherited = KEYS.iter().filter(|key| key.scope == Scope::Inherited).filter_map(|key| {
            let value =
                data.get(key.name).filter(|value| key.default.is_some_and(|default| default != *value))?;
            Some((key.name.to_owned(), value.clone()))
        });
        Ok(Cluster {
            name: Self::NAME.to_owned(),
            cluster_cidr: text("cluster-cidr")?,
            added_cluster_cidrs: data.get("added-cluster-cidrs").cloned().unwrap_or_default(),
            service_cluster_ip_range: text("service-cluster-ip-range")?,
            cluster_dns: data.get("cluster-dns").cloned().unwrap_or_default(),
            cluster_dns_port: text("cluster-dns-port")?.parse().context("cluster-dns-port")?,
            cluster_domain: text("cluster-domain")?,
            hardening: data.get(crate::hardening::KEY).cloned(),
            inherited: inherited.collect(),
        })
    }

    /// The settings of a machine, with the inherited values where it has none.
    ///
    /// # Errors
    /// When this version does not know such a value.
    pub fn complete(&self, own: &Settings) -> Result<Settings> {
        let mut settings = Settings::default();
        for (name, value) in &self.inherited {
            settings
                .set(name, [value])
                .context("the cluster has a setting that this version does not know")?;
        }
        settings.extend(own.clone());
        Ok(settings)
    }

    /// The values by the names of their settings.
    #[must_use]
    pub fn by_setting(&self) -> [(&'static str, String); 5] {
        [
            ("cluster-cidr", self.cluster_cidr.clone()),
            ("service-cluster-ip-range", self.service_cluster_ip_range.clone()),
            ("cluster-dns", self.cluster_dns.clone()),
            ("cluster-dns-port", self.cluster_dns_port.to_string()),
            ("cluster-domain", self.cluster_domain.clone()),
        ]
    }

    /// The ranges of pods and Services, one by one.
    pub fn ranges(&self) -> impl Iterator<Item = &str> {
        let lists = [&self.cluster_cidr, &self.added_cluster_cidrs, &self.service_cluster_ip_range];
        lists.into_iter().flat_map(|list| list.split(',')).map(str::trim).filter(|range| !range.is_empty())
    }
}

/// The tenth address of the first range.
fn tenth(ranges: &str) -> Option<IpAddr> {
    let range = cidr::parse(ranges.split(',').next()?.trim())?;
    (cidr::last_offset(&range) > 10).then(|| cidr::nth(&range, 10))
}

/// Name and addresses of a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    /// Its name.
    pub name: String,
    /// Its address, or one of each family, the IPv4 one first.
    pub ips: Vec<IpAddr>,
}

impl Node {
    /// The addresses as the value of a flag.
    #[must_use]
    pub fn ip_list(&self) -> String {
        self.ips.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dns_gets_the_tenth_service_address() {
        assert_eq!(tenth("10.96.0.0/16"), Some("10.96.0.10".parse().unwrap()));
        assert_eq!(tenth("fd00:10:96::/112, 10.96.0.0/16"), Some("fd00:10:96::a".parse().unwrap()));
        assert_eq!(tenth("10.96.3.7/12"), Some("10.96.0.10".parse().unwrap()));
        assert_eq!((tenth("10.96.0.0/29"), tenth("pods")), (None, None));
    }

    #[test]
    fn a_machine_inherits_what_it_does_not_set() {
        let mut own = Settings::default();
        let published = [("pod-network", "external"), ("service-proxy", "off"), ("pod-encryption", "off")];
        let fixed = Cluster::from_settings(&own).unwrap().by_setting();
        let all = fixed.into_iter().chain(published.map(|(key, value)| (key, value.to_owned())));
        let cluster =
            Cluster::from_config_map(&all.map(|(key, value)| (key.to_owned(), value)).collect()).unwrap();
        own.set("service-proxy", ["on"]).unwrap();
        let settings = cluster.complete(&own).unwrap();
        assert_eq!(settings.to_yaml(), "pod-network: \"external\"\nservice-proxy: \"on\"\n");
    }

    #[test]
    fn settings_and_config_map_describe_the_same_cluster() {
        let mut settings = Settings::default();
        settings.set("pod-network-cidr", ["10.10.0.0/16", "fd00:1::/56"]).unwrap();
        settings.set("cluster-dns", [""]).unwrap();
        let cluster = Cluster::from_settings(&settings).unwrap();
        assert_eq!(cluster.cluster_cidr, "10.10.0.0/16,fd00:1::/56");
        assert_eq!(cluster.cluster_dns, "");
        let data = cluster.by_setting().map(|(key, value)| (key.to_owned(), value)).into();
        assert_eq!(Cluster::from_config_map(&data).unwrap(), cluster);
        assert!(Cluster::from_config_map(&BTreeMap::new()).unwrap_err().to_string().contains("cluster-cidr"));
    }
}
