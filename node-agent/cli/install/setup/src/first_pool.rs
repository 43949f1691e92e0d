//! The AddressPool that `skep init --load-balancer-addresses` creates.

use anyhow::{Context, Result, bail};
use http::Method;
use serde_json::{Value, json};
use skep_base::cidr;
use skep_configuration::{Cluster, Settings};
use skep_local_node::api::Api;
use skep_pools::{Pool, Range};
use skep_settings::pod_network::NetworkMode;
use std::net::IpAddr;

const NAME: &str = "default";
const FLAG: &str = "--load-balancer-addresses";
const POOLS: &str = "/apis/network.skep.dev/v1/addresspools";

/// A pool that the server will accept.
pub(crate) struct FirstPool {
    object: Value,
    ranges: Vec<Range>,
}

impl FirstPool {
    /// The pool of the flag's values, if there are any. `own` are the addresses of this machine.
    pub(crate) fn new(
        addresses: &[String],
        cluster: &Cluster,
        settings: &Settings,
        own: &[IpAddr],
    ) -> Result<Option<Self>> {
        if addresses.is_empty() {
            return Ok(None);
        }
        if settings.network_mode()? == NetworkMode::External {
            bail!(
                "{FLAG} needs service-proxy on: remove the flag, and use the load balancers of the CNI plugin"
            );
        }
        let addresses: Vec<&str> = addresses.iter().map(|text| text.trim()).collect();
        let used = used(cluster, settings, own);
        for text in &addresses {
            let range: Range = text.parse().map_err(|why| anyhow::anyhow!("{FLAG} {text:?}: {why}"))?;
            if let Some((_, user)) = used.iter().find(|(other, _)| other.overlaps(&range)) {
                bail!("{FLAG} {text} overlaps {user}: choose addresses that nothing else uses");
            }
        }
        let object = json!({"apiVersion": "network.skep.dev/v1", "kind": "AddressPool", "metadata": {"name": NAME},
            "spec": {"addresses": addresses}});
        match Pool::parse(&object) {
            Ok(pool) => Ok(Some(FirstPool { object, ranges: pool.ranges })),
            Err(errors) => bail!("{FLAG}: {}", errors.first().map(ToString::to_string).unwrap_or_default()),
        }
    }

    /// Creates the pool, or changes that of an earlier attempt.
    pub(crate) fn create(&self, api: &Api) -> Result<()> {
        let written = match api.create(POOLS, &self.object) {
            Err(refusal) if refusal.code == 409 => {
                api.call(Method::PATCH, &format!("{POOLS}/{NAME}"), Some(&self.object))
            }
            result => result,
        };
        written.with_context(|| format!("cannot create the AddressPool of {FLAG}"))?;
        eprintln!("Created the AddressPool {NAME} for Services of type LoadBalancer:");
        self.ranges.iter().for_each(|range| eprintln!("  {range}"));
        Ok(())
    }
}

/// The addresses that a new cluster uses, and for what.
fn used(cluster: &Cluster, settings: &Settings, own: &[IpAddr]) -> Vec<(Range, String)> {
    let mut used: Vec<_> =
        own.iter().map(|ip| ((*ip).into(), format!("this machine's address {ip}"))).collect();
    let setting = |name| (name, settings.text(name).unwrap_or_default());
    for (name, list) in [
        ("cluster-cidr", cluster.cluster_cidr.clone()),
        ("service-cluster-ip-range", cluster.service_cluster_ip_range.clone()),
        setting("api-address"),
        setting("advertise-address"),
    ] {
        for item in list.split(',').map(str::trim) {
            let range = cidr::parse(item).map(Range::from).or(item.parse::<IpAddr>().ok().map(Range::from));
            used.extend(range.map(|range| (range, format!("{name} {item}"))));
        }
    }
    used
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_that_the_server_would_refuse_are_refused_before() {
        let mut settings = Settings::default();
        settings.set("api-address", ["192.0.2.100"]).unwrap();
        let cluster = Cluster::from_settings(&settings).unwrap();
        let new = |list: &str| {
            let addresses: Vec<String> = list.split_terminator(',').map(str::to_owned).collect();
            FirstPool::new(&addresses, &cluster, &settings, &[IpAddr::from([192, 0, 2, 1])])
        };
        assert!(new("").unwrap().is_none());
        assert_eq!(new("192.0.2.240-192.0.2.250, fd00::/120").unwrap().unwrap().ranges.len(), 2);
        for (list, why) in [
            ("192.0.2.240-250", "must be a range such as"),
            ("192.0.2.0/24", "this machine's address 192.0.2.1"),
            ("192.0.2.96/28", "api-address 192.0.2.100"),
            ("10.244.3.4", "cluster-cidr 10.244.0.0/16"),
            ("10.96.0.0/12", "service-cluster-ip-range"),
            ("192.0.2.240/28,192.0.2.241", "in the pool already"),
        ] {
            let error = new(list).err().unwrap().to_string();
            assert!(error.contains(why), "{list}: {error}");
        }
    }
}
