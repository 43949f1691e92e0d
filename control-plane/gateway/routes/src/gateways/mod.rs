//! The part of the plan for Gateway API.

mod filters;
pub(crate) mod gateway;
mod matches;
pub(crate) mod policy;
pub(crate) mod route;
mod rules;

use crate::inputs::{Dependency, Inputs};
use crate::outputs::Outputs;
use crate::table::{Entry, Host};
use crate::{Key, Kind, Name, pod};
use gateway::Gateway;
use route::{Route, Slot};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;

#[derive(Default)]
pub(crate) struct Gateways {
    pub(crate) all: BTreeMap<Name, Gateway>,
    /// The Gateway of each ListenerSet.
    sets: BTreeMap<Name, Name>,
    pub(crate) routes: BTreeMap<Key, Box<Route>>,
    /// The routes by where they are attached. No route is none, which begins a range.
    attached: BTreeSet<(Slot, Option<Key>)>,
}

impl Gateways {
    pub(crate) fn update(
        &mut self,
        inputs: &Inputs,
        pending: &BTreeSet<Key>,
        mut changed: HashSet<Dependency>,
        outputs: &mut Outputs,
    ) {
        let mut slots = BTreeSet::new();
        let affects_gateways = |key: &Key| match key.kind {
            Kind::Service => *key == pod::service(),
            Kind::Namespace
            | Kind::GatewayClass
            | Kind::Gateway
            | Kind::ListenerSet
            | Kind::ReferenceGrant => true,
            _ => false,
        };
        if pending.iter().any(affects_gateways) {
            self.update_gateways(inputs, &mut changed, &mut slots, outputs);
        }
        let mut routes: BTreeSet<Key> = pending.iter().filter(|key| key.kind.is_route()).cloned().collect();
        if !changed.is_empty() {
            let dependent = self.routes.iter().filter(|(_, route)| route.dependencies.include_any(&changed));
            routes.extend(dependent.map(|(key, _)| key.clone()));
        }
        for key in routes {
            self.update_route(key, inputs, &mut slots, outputs);
        }
        // Policies conflict with others of their namespace.
        for key in pending.iter().filter(|key| key.kind == Kind::BackendTlsPolicy) {
            outputs.changed.extend(inputs.keys(key.kind, Some(&key.name.namespace)).cloned());
        }
        slots.iter().for_each(|slot| self.update_slot(slot, outputs));
    }

    /// Plans all Gateways, which are few, and gives those that differ new ports in the table.
    fn update_gateways(
        &mut self,
        inputs: &Inputs,
        changed: &mut HashSet<Dependency>,
        slots: &mut BTreeSet<Slot>,
        outputs: &mut Outputs,
    ) {
        let old = std::mem::replace(&mut self.all, gateway::all(inputs));
        let differs = |name: &&Name| old.get(name) != self.all.get(name);
        let different: BTreeSet<&Name> = old.keys().chain(self.all.keys()).filter(differs).collect();
        outputs
            .table
            .ports
            .retain(|_, port| port.gateway.as_ref().is_none_or(|name| !different.contains(name)));
        for name in different {
            let (key, new) = (Key { kind: Kind::Gateway, name: name.clone() }, self.all.get(name));
            let sets = old.get(name).into_iter().chain(new).flat_map(|gateway| &gateway.sets);
            for key in sets.map(|(set, _)| set).chain([&key]) {
                changed.insert(Dependency::on(key));
                outputs.changed.insert(key.clone());
            }
            outputs.refer(&key, new.map(Gateway::references).unwrap_or_default());
            let ports = new.into_iter().flat_map(|gateway| gateway.ports(name));
            outputs.table.ports.extend(ports.map(|(number, port)| (number, Arc::new(port))));
            slots.extend(self.attached_to(name).map(|(slot, _)| slot.clone()));
        }
        let shared: BTreeSet<u16> = self.shared().filter_map(|(_, listener)| listener.pod_port).collect();
        outputs.table.shared = shared.into_iter().collect();
        let sets =
            self.all.iter().flat_map(|(name, gateway)| gateway.sets.iter().map(move |(set, _)| (set, name)));
        self.sets = sets.map(|(set, name)| (set.name.clone(), name.clone())).collect();
    }

    fn update_route(&mut self, key: Key, inputs: &Inputs, slots: &mut BTreeSet<Slot>, outputs: &mut Outputs) {
        let new = Route::new(&key, inputs, self).map(Box::new);
        if self.routes.get(&key) == new.as_ref() {
            return;
        }
        let old = self.routes.remove(&key);
        for slot in old.iter().flat_map(|route| &route.slots) {
            self.attached.remove(&(slot.clone(), Some(key.clone())));
        }
        self.attached
            .extend(new.iter().flat_map(|route| &route.slots).map(|slot| (slot.clone(), Some(key.clone()))));
        for route in old.iter().chain(&new) {
            for slot in &route.slots {
                let listener =
                    self.all.get(&slot.gateway).and_then(|gateway| gateway.listeners.get(slot.listener));
                outputs.changed.extend(listener.map(|listener| listener.owner.clone()));
                outputs.changed.insert(Key { kind: Kind::Gateway, name: slot.gateway.clone() });
                slots.insert(slot.clone());
            }
            let policy = |name: &Name| Key { kind: Kind::BackendTlsPolicy, name: name.clone() };
            outputs.changed.extend(route.rules.policies.iter().map(policy));
        }
        let attached = new.as_ref().filter(|route| !route.slots.is_empty());
        outputs.refer(&key, attached.map(|route| route.rules.references.clone()).unwrap_or_default());
        self.routes.extend(new.map(|route| (key.clone(), route)));
        outputs.changed.insert(key);
    }

    fn update_slot(&self, slot: &Slot, outputs: &mut Outputs) {
        let listener = self.all.get(&slot.gateway).and_then(|gateway| gateway.listeners.get(slot.listener));
        if let Some(listener) = listener.filter(|listener| listener.refusal.is_none())
            && let Some(port) = listener.pod_port.and_then(|port| outputs.table.ports.get_mut(&port))
            && let Some(served) = Arc::make_mut(port).listeners.get_mut(&listener.hostname)
        {
            Arc::make_mut(served)
                .hosts
                .set(&slot.host, Some(self.entries(slot)).filter(|host| !host.is_empty()));
        }
    }

    /// The entries of the routes in a slot: by precedence, then by the age and name of their routes, then in the order of their rules.
    fn entries(&self, slot: &Slot) -> Host {
        let attached = self.attached.range((slot.clone(), None)..).take_while(|(other, _)| other == slot);
        let routes = attached.filter_map(|(_, key)| self.routes.get(key.as_ref()?));
        let mut entries: Vec<_> =
            routes.flat_map(|route| route.rules.entries.iter().map(|entry| (route.created, entry))).collect();
        entries.sort_by_key(|(created, (precedence, _))| (Reverse(*precedence), *created));
        entries.into_iter().map(|(_, (_, entry))| entry.clone()).collect()
    }

    fn attached_to<'a>(&'a self, gateway: &'a Name) -> impl Iterator<Item = (&'a Slot, &'a Key)> {
        let first = Slot { gateway: gateway.clone(), ..Slot::default() };
        let attached =
            self.attached.range((first, None)..).take_while(move |(slot, _)| slot.gateway == *gateway);
        attached.filter_map(|(slot, key)| Some((slot, key.as_ref()?)))
    }

    /// The listeners that clients reach by the ports of the Ingresses, each with its Gateway.
    pub(crate) fn shared(&self) -> impl Iterator<Item = (&Name, &gateway::Listener)> {
        let listeners =
            self.all.iter().flat_map(|(name, gateway)| gateway.accepted().map(move |(_, one)| (name, one)));
        listeners.filter(|(_, listener)| listener.is_shared)
    }

    /// The Gateway itself, or that of a ListenerSet.
    pub(crate) fn of(&self, key: &Key) -> Option<(&Name, &Gateway)> {
        match key.kind {
            Kind::Gateway => self.all.get_key_value(&key.name),
            Kind::ListenerSet => self.all.get_key_value(self.sets.get(&key.name)?),
            _ => None,
        }
    }

    /// An object, and for a Gateway also its ListenerSets, whose status depends on the same things.
    pub(crate) fn family(&self, key: &Key) -> Vec<Key> {
        let sets = self.of(key).into_iter().flat_map(|(_, gateway)| &gateway.sets);
        sets.map(|(set, _)| set).chain([key]).cloned().collect()
    }

    /// The number of accepted routes for each position of a listener.
    pub(crate) fn counts(&self, gateway: &Name) -> BTreeMap<usize, usize> {
        let attached: HashSet<_> =
            self.attached_to(gateway).map(|(slot, key)| (slot.listener, key)).collect();
        let mut counts = BTreeMap::new();
        for (listener, key) in attached {
            *counts.entry(listener).or_default() +=
                usize::from(self.routes.get(key).is_some_and(|route| route.rules.has_valid));
        }
        counts
    }

    /// The entry that gets the traffic of a listener for TCP or UDP.
    pub(crate) fn stream(&self, gateway: &Name, listener: usize) -> Option<Arc<Entry>> {
        self.entries(&Slot { gateway: gateway.clone(), listener, host: "".into() }).first().cloned()
    }

    /// The Gateways whose routes have backends that a BackendTLSPolicy targets.
    pub(crate) fn ancestors(&self, policy: &Name) -> BTreeSet<&Name> {
        let routes = self.routes.values().filter(|route| route.rules.policies.contains(policy));
        routes.flat_map(|route| &route.slots).map(|slot| &slot.gateway).collect()
    }
}
