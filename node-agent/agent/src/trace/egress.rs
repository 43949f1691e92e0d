//! Explains how the packets of a pod get their egress address.

use crate::policies::{Assignment, Lack};
use skep_dataplane::EgressPath;
use skep_reports::TraceStep;
use std::net::Ipv4Addr;

const STAGE: &str = "egress address";

/// The step, from what the maps of a node say and which policy decides according to the API. `name_of` finds the node with an endpoint.
pub(super) fn explain(
    node: &str,
    path: EgressPath,
    assignment: Option<Assignment>,
    name_of: impl FnOnce(Ipv4Addr) -> Option<String>,
) -> TraceStep {
    let status = format!("look for the cause in `kubectl skep status {node}`");
    let Some(Assignment { policy, address }) = assignment else {
        return TraceStep::unknown(
            STAGE,
            format!("{node} still applies an EgressPolicy that no longer selects the connection"),
            status,
        );
    };
    let gives = |address| format!("EgressPolicy {policy} gives the connection the address {address}");
    match (path, address) {
        (EgressPath::Here(address), _) => {
            TraceStep::pass(STAGE, format!("{}, which {node} holds", gives(address)))
        }
        (EgressPath::Through(address, endpoint), _) => {
            let holder = name_of(endpoint).unwrap_or_else(|| endpoint.to_string());
            TraceStep::pass(
                STAGE,
                format!("{}, and {node} sends it through its holder, {holder}", gives(address)),
            )
        }
        (_, Err(Lack::Family)) => TraceStep::fail(
            STAGE,
            format!("EgressPolicy {policy} refuses it, since it has no address of this IP family"),
            "add one to spec.addresses, or name the destinations in spec.to",
        ),
        (_, Err(Lack::Mistake(why))) => {
            let (cause, remedy) = why.split_once(": ").unwrap_or((&why, &status));
            TraceStep::fail(STAGE, format!("EgressPolicy {policy} refuses it, because {cause}"), remedy)
        }
        (_, Ok(address)) => {
            TraceStep::fail(STAGE, format!("{}, but {node} knows no holder of it", gives(address)), status)
        }
    }
}
