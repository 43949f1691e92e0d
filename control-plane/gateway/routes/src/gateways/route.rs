//! A route, and the listeners that it attaches to.

use super::Gateways;
use super::gateway::{self, Gateway, Listener};
use super::rules::Rules;
use crate::gateway_api::{Reference, RouteSpec};
use crate::inputs::{Dependencies, Inputs, Reader};
use crate::json::texts;
use crate::problem::Problem;
use crate::{Key, Name};
use std::sync::Arc;

#[derive(Debug, PartialEq)]
pub(crate) struct Route {
    pub(super) created: i64,
    pub(super) dependencies: Dependencies,
    /// Its parents that are Skep's.
    pub(crate) parents: Box<[Parent]>,
    pub(super) slots: Box<[Slot]>,
    pub(crate) rules: Rules,
}

#[derive(Debug, PartialEq)]
pub(crate) struct Parent {
    /// The position in `parentRefs`.
    pub(crate) index: usize,
    /// Why the route attaches to none of its listeners.
    pub(crate) refusal: Option<Box<Problem>>,
}

/// A host name of routes at a listener.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Slot {
    pub(super) gateway: Name,
    /// The position among the Gateway's listeners.
    pub(super) listener: usize,
    pub(super) host: Arc<str>,
}

impl Route {
    /// None if the route does not exist.
    pub(super) fn new(key: &Key, inputs: &Inputs, gateways: &Gateways) -> Option<Self> {
        let (input, mut reader) = (inputs.get::<RouteSpec>(key)?, Reader::new(inputs));
        let mut hosts = texts(&input.spec.hostnames);
        if hosts.is_empty() {
            hosts.push("");
        }
        let (mut parents, mut slots) = (Vec::new(), Vec::new());
        for (index, reference) in input.spec.parents.iter().enumerate() {
            let Some(parent) = gateway::parent(&key.name, reference) else { continue };
            reader.note(&parent);
            let Some((name, gateway)) = gateways.of(&parent) else { continue };
            let before = slots.len();
            let listeners = listeners(key, (&parent, reference), gateway, &mut reader);
            for (at, listener) in listeners.iter().flatten() {
                let hosts = hosts.iter().filter(|host| intersect(host, &listener.hostname));
                slots.extend(hosts.map(|host| Slot {
                    gateway: name.clone(),
                    listener: *at,
                    host: (*host).into(),
                }));
            }
            let refusal = listeners.err().or_else(|| {
                let message = "No host name of the route matches that of a listener; change one of them";
                (slots.len() == before).then(|| Problem::new("NoMatchingListenerHostname", message))
            });
            parents.push(Parent { index, refusal: refusal.map(Box::new) });
        }
        let rules = if parents.is_empty() { Rules::default() } else { Rules::new(key, &input, &mut reader) };
        let (created, dependencies) = (input.created, reader.finish());
        Some(Route { created, dependencies, parents: parents.into(), slots: slots.into(), rules })
    }
}

/// The listeners of a parent that a route names and that allow it, with their positions.
fn listeners<'a>(
    route: &Key,
    (parent, reference): (&Key, &Reference),
    gateway: &'a Gateway,
    reader: &mut Reader,
) -> Result<Vec<(usize, &'a Listener)>, Problem> {
    let is_named = |(_, listener): &(usize, &Listener)| {
        listener.owner == *parent
            && reference.section_name.as_deref().unwrap_or(&listener.name) == listener.name
            && reference.port.unwrap_or(listener.port) == listener.port
    };
    let mut listeners: Vec<_> = gateway.listeners.iter().enumerate().filter(is_named).collect();
    if listeners.is_empty() {
        let message = format!("The {parent} has no such listener; check sectionName and port");
        return Err(Problem::new("NoMatchingParent", message));
    }
    listeners.retain(|(_, listener)| {
        listener.kinds.contains(&route.kind) && listener.namespaces.include(&route.name.namespace, reader)
    });
    if listeners.is_empty() {
        let message =
            format!("No listener of the {parent} allows this kind from this namespace; see allowedRoutes");
        return Err(Problem::new("NotAllowedByListeners", message));
    }
    Ok(listeners)
}

/// Whether some host matches both names, which may be wildcards or empty.
#[must_use]
pub fn intersect(one: &str, other: &str) -> bool {
    let covers = |wide: &str, narrow: &str| {
        wide.is_empty() || wide.strip_prefix('*').is_some_and(|suffix| narrow.ends_with(suffix))
    };
    one == other || covers(one, other) || covers(other, one)
}
