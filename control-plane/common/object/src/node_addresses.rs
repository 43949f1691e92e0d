//! The addresses at which the cluster reaches a node.

use std::net::IpAddr;

/// Of a Node's addresses, each with its type: the internal ones, or else the external ones. A cloud reports only those for a machine
/// without a private network.
pub fn in_cluster<'a>(all: impl Iterator<Item = (&'a str, &'a str)> + Clone) -> Vec<IpAddr> {
    let of_type = |wanted: &str| -> Vec<IpAddr> {
        all.clone().filter(|(kind, _)| *kind == wanted).filter_map(|(_, text)| text.parse().ok()).collect()
    };
    Some(of_type("InternalIP")).filter(|found| !found.is_empty()).unwrap_or_else(|| of_type("ExternalIP"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn external_addresses_count_only_without_internal_ones() {
        let all = [("Hostname", "192.0.2.9"), ("ExternalIP", "192.0.2.1"), ("InternalIP", "10.0.0.1")];
        let found =
            |count| Vec::from_iter(in_cluster(all[..count].iter().copied()).iter().map(IpAddr::to_string));
        assert_eq!([found(1), found(2), found(3)], [vec![], vec!["192.0.2.1"], vec!["10.0.0.1"]]);
    }
}
