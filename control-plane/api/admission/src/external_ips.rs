//! DenyServiceExternalIPs, with exceptions: a Service with `externalIPs` gets the traffic of all pods and nodes to these addresses.

use super::{forbidden, is, list};
use serde_json::Value;
use skep_base::cidr::IpNet;
use skep_object::{Object, Status};
use skep_registry::hooks::WriteRequest;
use std::collections::HashSet;

/// Rejects addresses outside of `ranges` that a Service does not have yet.
pub(crate) fn check(
    request: &WriteRequest<'_>,
    new: &Value,
    old: Option<&Object>,
    ranges: &[IpNet],
) -> Result<(), Status> {
    let addresses = list(new, "/spec/externalIPs");
    if !is(request, "", "services") || addresses.is_empty() {
        return Ok(());
    }
    let old = old.map(Object::value).unwrap_or_default();
    let before: HashSet<&str> = list(&old, "/spec/externalIPs").iter().filter_map(Value::as_str).collect();
    let is_allowed = |address: &str| {
        before.contains(address)
            || address
                .parse::<std::net::IpAddr>()
                .is_ok_and(|ip| ranges.iter().any(|range| range.contains(&ip)))
    };
    let Some(refused) = addresses.iter().filter_map(Value::as_str).find(|address| !is_allowed(address))
    else {
        return Ok(());
    };
    let why = match ranges {
        [] => "Use of external IPs is denied by admission control".to_owned(),
        _ => {
            let ranges: Vec<String> = ranges.iter().map(IpNet::to_string).collect();
            format!("the external IP {refused} is outside of {}", ranges.join(", "))
        }
    };
    Err(forbidden(
        request,
        format!("{why}; administrators allow addresses with the setting external-ip-ranges"),
    ))
}
