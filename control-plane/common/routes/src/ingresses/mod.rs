//! The part of the plan for Ingresses, and who gets a host.
//!
//! A host belongs to the namespace that claimed it first, by name or by a wildcard. The age of an Ingress does not tell that, since an
//! old one can be edited. So a running plan remembers the order of claims, and the controller records the owner of each host that
//! several namespaces claim. For a claim that no controller has seen, the status decides: only an Ingress that holds all its hosts has an
//! address.

mod annotations;
mod host;
mod ingress;

use crate::inputs::is_exact;
use crate::inputs::{Dependency, Inputs};
use crate::outputs::Outputs;
use crate::problem::Problem;
use crate::table::Port;
use crate::{Key, Kind, Name, pod};
use host::Claim;
use ingress::{Ingress, wildcard};
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;

#[derive(Default)]
pub(crate) struct Ingresses {
    all: BTreeMap<Key, Box<Ingress>>,
    /// The Ingresses by their hosts. No Ingress is none, which begins a range.
    claims: BTreeSet<(Arc<str>, Option<Key>)>,
    /// The namespace that has come first, for each host that several claim.
    pub(crate) owners: BTreeMap<Arc<str>, Arc<str>>,
    /// The same as the controller has recorded it.
    recorded: BTreeMap<Arc<str>, Arc<str>>,
    updates: u64,
}

impl Ingresses {
    pub(crate) fn update(
        &mut self,
        inputs: &Inputs,
        pending: &BTreeSet<Key>,
        changed: &HashSet<Dependency>,
        outputs: &mut Outputs,
    ) {
        self.updates += 1;
        let mut keys: BTreeSet<Key> =
            pending.iter().filter(|key| key.kind == Kind::Ingress).cloned().collect();
        if !changed.is_empty() {
            let dependent = self.all.iter().filter(|(_, ingress)| ingress.dependencies.include_any(changed));
            keys.extend(dependent.map(|(key, _)| key.clone()));
        }
        let mut hosts = BTreeSet::new();
        keys.iter().for_each(|key| self.update_ingress(key, inputs, &mut hosts));
        if pending.contains(&pod::service()) {
            let pairs = inputs.owners.split(' ').filter_map(|pair| pair.split_once('='));
            let new = pairs.map(|(host, namespace)| (host.into(), namespace.into())).collect();
            let old = std::mem::replace(&mut self.recorded, new);
            let differs = |host: &&Arc<str>| old.get(*host) != self.recorded.get(*host);
            hosts.extend(old.keys().chain(self.recorded.keys()).filter(differs).cloned());
        }
        if hosts.iter().any(|host| host.starts_with('*')) {
            let is_covered =
                |host: &&Arc<str>| wildcard(host).is_some_and(|wildcard| hosts.contains(&*wildcard));
            let covered: Vec<_> =
                self.claims.iter().map(|(host, _)| host).filter(is_covered).cloned().collect();
            hosts.extend(covered);
        }
        hosts.iter().for_each(|host| self.update_host(host, &mut keys, outputs));
        for key in keys {
            outputs.refer(&key, self.secrets(&key));
            outputs.changed.insert(key);
        }
    }

    fn update_ingress(&mut self, key: &Key, inputs: &Inputs, hosts: &mut BTreeSet<Arc<str>>) {
        let old = self.all.remove(key).unwrap_or_default();
        for site in &old.sites {
            self.claims.remove(&(site.host.clone(), Some(key.clone())));
            hosts.insert(site.host.clone());
        }
        let Some(mut new) = Ingress::new(key, inputs) else { return };
        for site in &mut new.sites {
            site.since = old.site(&site.host).map_or(self.updates, |at| old.sites[at].since);
            self.claims.insert((site.host.clone(), Some(key.clone())));
            hosts.insert(site.host.clone());
        }
        self.all.insert(key.clone(), Box::new(new));
    }

    /// Grants a host, and gives it its listeners. Adds the Ingresses that gain or lose it to `keys`.
    fn update_host(&mut self, host: &Arc<str>, keys: &mut BTreeSet<Key>, outputs: &mut Outputs) {
        let claims = self.claims(host);
        let (namespaces, owner) = self.grants(host, &claims);
        let is_granted = |claim: &Claim| admits(&namespaces, claim);
        let verdicts = claims.iter().map(|claim| (claim, is_granted(claim)));
        let different = verdicts.filter(|(claim, is_held)| claim.site.is_held != *is_held);
        let different: Vec<(Key, bool)> =
            different.map(|(claim, is_held)| (claim.key.clone(), is_held)).collect();
        let mut granted: Vec<Claim> = claims.iter().copied().filter(is_granted).collect();
        granted.sort_by_key(|claim| (claim.ingress.created, claim.key));

        let listeners =
            host::listeners(host, &granted).map(|listener| (!granted.is_empty()).then(|| Arc::new(listener)));
        for ((pod_port, number), listener) in
            [(pod::HTTP_PORT, 80), (pod::HTTPS_PORT, 443)].into_iter().zip(listeners)
        {
            let new = || Arc::new(Port { number, is_tls: number == 443, ..Port::default() });
            let port = outputs.table.ports.entry(pod_port).or_insert_with(new);
            if port.listeners.get(host) != listener.as_ref() {
                Arc::make_mut(port).listeners.set(host, listener);
            }
        }
        match owner {
            Some(owner) => self.owners.insert(host.clone(), owner),
            None => self.owners.remove(host),
        };
        for (key, is_held) in different {
            if let Some(ingress) = self.all.get_mut(&key)
                && let Some(at) = ingress.site(host)
            {
                ingress.sites[at].is_held = is_held;
            }
            keys.insert(key);
        }
    }

    /// The claims of a host, the strongest first.
    fn claims(&self, host: &str) -> Vec<Claim<'_>> {
        let keys = self.claims.range((host.into(), None)..).take_while(|(other, _)| **other == *host);
        let mut claims: Vec<Claim> = keys
            .filter_map(|(_, key)| {
                let (key, ingress) = self.all.get_key_value(key.as_ref()?)?;
                Some(Claim { key, ingress, site: ingress.sites.get(ingress.site(host)?)? })
            })
            .collect();
        claims.sort_by_key(|claim| (self.seniority(host, claim), claim.ingress.created));
        claims
    }

    /// The lesser one came first.
    fn seniority(&self, host: &str, claim: &Claim) -> (bool, u64, bool) {
        let is_recorded = self.recorded.get(host).is_some_and(|owner| &**owner == claim.namespace());
        (!is_recorded, claim.site.since, !claim.ingress.has_address)
    }

    /// The namespaces whose claims of a host are granted, and the one that came first if there are several.
    fn grants(&self, host: &str, claims: &[Claim]) -> (BTreeSet<String>, Option<Arc<str>>) {
        if host.is_empty() {
            return (["*".to_owned()].into(), None);
        }
        let wide = wildcard(host).map(|wildcard| self.claims(&wildcard)).unwrap_or_default();
        let rank = |claim: &Claim| {
            (self.seniority(host, claim), if claim.ingress.has_address { 0 } else { claim.ingress.created })
        };
        let cover = |claim: &Claim| wide.first().filter(|first| rank(first) < rank(claim));
        let is_covered =
            |claim: &Claim| cover(claim).is_some_and(|first| !admits(&admitted(first, &wide), claim));
        let holder = claims.iter().find(|claim| !is_covered(claim));
        let first = claims.first().map(|first| cover(first).unwrap_or(first));
        let has_rival = |first: &&Claim| {
            claims.iter().chain(wide.first()).any(|one| one.namespace() != first.namespace())
        };
        let owner = first.filter(has_rival).map(|first| first.key.name.namespace.clone());
        (holder.map(|holder| admitted(holder, claims)).unwrap_or_default(), owner)
    }

    /// The Secrets that an Ingress needs for the hosts that it holds.
    pub(crate) fn secrets(&self, key: &Key) -> Vec<Key> {
        let Some(ingress) = self.all.get(key) else { return Vec::new() };
        let held = ingress.sites.iter().filter(|site| site.is_held);
        let names: BTreeSet<_> =
            held.flat_map(|site| site.certificate.iter().chain(&ingress.passwords)).collect();
        names.into_iter().map(|name| Key { kind: Kind::Secret, name: name.clone() }).collect()
    }

    /// The hosts for which an Ingress orders certificates, each with its Secret.
    pub(crate) fn ordered(&self, key: &Key) -> impl Iterator<Item = (&str, &Name)> + use<'_> {
        let ingress = self.all.get(key).filter(|ingress| ingress.switches.is_acme);
        let sites = ingress.into_iter().flat_map(|ingress| &ingress.sites);
        let held = sites.filter(|site| site.is_held && is_exact(&site.host));
        held.filter_map(|site| Some((&*site.host, site.certificate.as_ref()?)))
    }

    /// The Ingresses of Skep's classes.
    pub(crate) fn own(&self) -> impl Iterator<Item = &Key> {
        self.all.iter().filter(|(_, ingress)| ingress.is_own).map(|(key, _)| key)
    }

    /// For an Ingress of Skep's classes: whether it holds all its hosts, and its warnings.
    pub(crate) fn verdict(&self, key: &Key) -> Option<(bool, Vec<Problem>)> {
        let ingress = self.all.get(key).filter(|ingress| ingress.is_own)?;
        let lost: Vec<&str> =
            ingress.sites.iter().filter(|site| !site.is_held).map(|site| &*site.host).collect();
        let taken = (!lost.is_empty()).then(|| {
            let remedy =
                format!("use another host, or have the annotation {} added there", annotations::SHARE);
            Problem::new(
                "HostTaken",
                format!("An Ingress in another namespace has {}; {remedy}", lost.join(", ")),
            )
        });
        Some((lost.is_empty(), taken.into_iter().chain(ingress.warnings.iter().cloned()).collect()))
    }
}

/// The namespace of the owner of a host, and those with which the claims of that namespace share the host.
fn admitted(owner: &Claim, claims: &[Claim]) -> BTreeSet<String> {
    let own = claims.iter().filter(|claim| claim.namespace() == owner.namespace());
    own.flat_map(|claim| claim.ingress.shares.iter().cloned()).chain([owner.namespace().to_owned()]).collect()
}

fn admits(namespaces: &BTreeSet<String>, claim: &Claim) -> bool {
    namespaces.contains("*") || namespaces.contains(claim.namespace())
}
