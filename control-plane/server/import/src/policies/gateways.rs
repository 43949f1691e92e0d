//! A CiliumEgressGatewayPolicy as an EgressPolicy with the address of a node.

use super::selectors::Selectors;
use super::{PREFIX, Translated, only};
use crate::views::SourceObject;
use serde_json::{Value, json};
use skep_object::LabelSelector;
use skep_object::json::list;
use skep_pools::{EgressPolicy, GROUP, VERSION};

pub(super) fn egress_policy(old: &SourceObject, seen: &[SourceObject]) -> Translated<Value> {
    let spec = &old.tree["spec"];
    only(spec, "selectors destinationCIDRs excludedCIDRs egressGateway egressGateways")?;
    let gateway = match list(spec, "/egressGateways") {
        [] => &spec["egressGateway"],
        [gateway] => gateway,
        _ => return Err("several gateways".to_owned()),
    };
    let address = gateway["egressIP"]
        .as_str()
        .filter(|address| !address.is_empty())
        .ok_or("a gateway without `egressIP`")?;
    let [selector] = list(spec, "/selectors") else {
        return Err("several selectors in one policy".to_owned());
    };
    only(selector, "podSelector namespaceSelector")?;
    let Selectors { mut namespaces, pods } = Selectors::read(&selector["podSelector"])?;
    match &selector["namespaceSelector"] {
        Value::Null => {}
        own if namespaces == json!({}) => namespaces = own.clone(),
        _ => return Err("a namespace in both selectors".to_owned()),
    }
    // Without any, an EgressPolicy applies to all destinations.
    if list(spec, "/destinationCIDRs").is_empty() {
        return Err("a policy without destinations".to_owned());
    }
    let new = json!({
        "apiVersion": format!("{GROUP}/{VERSION}"), "kind": "EgressPolicy", "metadata": {"name": format!("{PREFIX}{}", old.name())},
        "spec": {
            "namespaceSelector": namespaces, "podSelector": pods, "to": spec["destinationCIDRs"], "except": list(spec, "/excludedCIDRs"),
            "addresses": [address], "nodeName": node(&gateway["nodeSelector"], seen)?,
        },
    });
    match EgressPolicy::parse(&new).err().and_then(|errors| errors.into_iter().next()) {
        Some(error) => Err(format!("these addresses ({error})")),
        None => Ok(new),
    }
}

/// Of the nodes that a selector matches, Cilium uses the first by name.
fn node<'a>(selector: &Value, seen: &'a [SourceObject]) -> Translated<&'a str> {
    let selector = LabelSelector::from_structure(Some(selector));
    let is_selected = |node: &&SourceObject| {
        let labels = node.metadata.labels.iter().map(|(key, value)| (key.into(), value.into())).collect();
        selector.as_ref().is_some_and(|selector| selector.matches(&labels))
    };
    let nodes = seen.iter().filter(|one| one.kind == "Node" && one.api_version == "v1");
    nodes
        .filter(is_selected)
        .map(SourceObject::name)
        .min()
        .ok_or_else(|| "a gateway that selects no node".to_owned())
}
