//! The table of the addresses of load balancers, of EgressPolicies and of the API servers, with the nodes that answer for them.

use skep_reports::{AddressReport, NodeReport};
use std::collections::BTreeMap;
use std::net::IpAddr;

/// The reports about an address, each with the name of its node.
type Reports<'a> = Vec<(&'a str, &'a AddressReport)>;

/// The heading, and one row for each address that one of these nodes has reported.
pub(crate) fn rows(nodes: &[(&str, &NodeReport)]) -> Vec<Vec<String>> {
    let mut by_address: BTreeMap<(Option<IpAddr>, &str), Reports<'_>> = BTreeMap::new();
    for (node, report) in nodes {
        for address in &report.addresses {
            by_address
                .entry((address.address.parse().ok(), &address.address))
                .or_default()
                .push((node, address));
        }
    }
    let mut rows = vec![["ADDRESS", "FOR", "HOLDER"].map(str::to_owned).to_vec()];
    for ((_, address), reports) in by_address {
        let users = |(_, report): &(&str, &AddressReport)| {
            let policies = report.egress_policies.iter().map(|name| format!("egress {name}"));
            Vec::from_iter(report.services.iter().cloned().chain(policies))
        };
        let purpose = match reports.first().map(users).unwrap_or_default().as_slice() {
            [] => "API servers".to_owned(),
            [only] => only.clone(),
            [first, others @ ..] => format!("{first} +{}", others.len()),
        };
        rows.push(vec![address.to_owned(), purpose, holder(&reports)]);
    }
    rows
}

/// Who gets the traffic of an address, by the reports of all nodes.
fn holder(reports: &[(&str, &AddressReport)]) -> String {
    let mut parts: Vec<String> =
        reports.iter().filter(|(_, report)| report.held).map(|(node, _)| (*node).to_owned()).collect();
    if parts.is_empty() {
        // Its agent does not answer, or was not asked.
        parts.extend(
            reports
                .iter()
                .find_map(|(_, report)| report.holder.as_ref())
                .map(|mac| format!("the node with {mac}")),
        );
    }
    match reports.iter().filter(|(_, report)| report.routed).count() {
        0 if parts.is_empty() => parts.push("none".to_owned()),
        0 => {}
        1 => parts.push("1 node by BGP".to_owned()),
        count => parts.push(format!("{count} nodes by BGP")),
    }
    parts.extend(
        reports.iter().find_map(|(_, report)| report.stranger.as_ref()).map(|mac| format!("stranger {mac}")),
    );
    parts.join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::render::lines;
    use serde_json::json;

    #[test]
    fn addresses_are_listed_with_holders_and_strangers() {
        let node = |addresses| serde_json::from_value(json!({"addresses": addresses})).unwrap();
        let (mac, web) = ("02:00:00:00:00:07", ["shop/web"]);
        let first = json!([
            {"address": "192.0.2.10", "services": web, "holder": mac, "stranger": "02:00:00:00:00:09"},
            {"address": "192.0.2.9", "holder": mac},
            {"address": "192.0.2.11", "services": ["a/dns", "a/dns-udp"], "routed": true},
            {"address": "2001:db8::1", "services": web},
        ]);
        let second = json!([
            {"address": "192.0.2.10", "services": web, "held": true},
            {"address": "192.0.2.11", "services": ["a/dns", "a/dns-udp"], "routed": true},
        ]);
        let expected = [
            "ADDRESS       FOR           HOLDER",
            "192.0.2.9     API servers   the node with 02:00:00:00:00:07",
            "192.0.2.10    shop/web      b, stranger 02:00:00:00:00:09",
            "192.0.2.11    a/dns +1      2 nodes by BGP",
            "2001:db8::1   shop/web      none\n",
        ];
        assert_eq!(lines(&rows(&[("a", &node(first)), ("b", &node(second))])), expected.join("\n"));
    }
}
