//! The part of the plan for Ingresses, and who gets a host.
//!
//! A host belongs to the namespace that claimed it first, by name or by a wildcard. The age of an Ingress does not tell that, since an
//! old one can be edited. So a running plan remembers the order of claims, and the controller records the owner of each host that
//! several namespaces claim. For a claim that no controller has seen, the status decides: only an Ingress that holds all its hosts has an
//! address. A host has the same owner at all [`entrances`].

mod annotations;
pub(crate) mod entrances;
mod exposure;
mod host;
mod implied;
mod ingress;

pub use exposure::Exposure;
pub use implied::Implied;
pub(crate) use ingress::Purpose;

use crate::inputs::{Dependency, Inputs, is_exact};
use crate::outputs::Outputs;
use crate::problem::Problem;
use crate::table::Port;
use crate::{Key, Kind, Name, pod};
use entrances::Entrances;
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
    pub(crate) entrances: Entrances,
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
        self.entrances.update(inputs, pending, outputs);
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
        hosts.iter().for_each(|host| self.update_host(host, &mut keys));
        for key in keys {
            let secrets = self
                .secrets(&key)
                .into_iter()
                .map(|(name, _)| Key { kind: Kind::Secret, name: name.clone() });
            let bundles = self.all.get(&key).into_iter().flat_map(|ingress| &ingress.bundles).cloned();
            outputs.refer(&key, secrets.chain(bundles).collect());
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
    fn update_host(&mut self, host: &Arc<str>, keys: &mut BTreeSet<Key>) {
        let claims = self.claims(host);
        let (holder, owner) = self.grants(host, &claims);
        let is_granted =
            |claim: &Claim| host.is_empty() || holder.as_ref().is_some_and(|holder| holder.admits(claim));
        let mut granted: Vec<Claim> = claims.iter().copied().filter(is_granted).collect();
        granted.sort_by_key(|claim| (&claim.ingress.class, claim.ingress.created, claim.key));
        let (mut listeners, mut firsts, mut shadowed) = (BTreeMap::new(), BTreeMap::new(), BTreeSet::new());
        for group in granted.chunk_by(|one, other| one.ingress.class == other.ingress.class) {
            let class = &group[0].ingress.class;
            listeners.insert(class.clone(), host::listeners(host, group));
            firsts.insert(class, host::certificates(group).into_iter().next());
            shadowed.extend(host::shadowed(group));
        }
        let verdict = |claim: &Claim| {
            let (is_held, site) = (is_granted(claim), claim.site);
            let is_first = firsts.get(&claim.ingress.class) == Some(&site.certificate);
            let verdict = (is_held, is_held && is_first, shadowed.contains(claim.key));
            (verdict != (site.is_held, site.is_certifying, site.is_shadowed))
                .then(|| (claim.key.clone(), verdict))
        };
        let different: Vec<_> = claims.iter().filter_map(verdict).collect();

        self.entrances.open_shared();
        self.entrances.0.iter_mut().for_each(|(class, entrance)| entrance.set(host, listeners.remove(class)));
        match owner {
            Some(owner) => self.owners.insert(host.clone(), owner),
            None => self.owners.remove(host),
        };
        for (key, verdict) in different {
            if let Some(ingress) = self.all.get_mut(&key)
                && let Some(at) = ingress.site(host)
            {
                let site = &mut ingress.sites[at];
                (site.is_held, site.is_certifying, site.is_shadowed) = verdict;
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
    fn seniority(&self, host: &str, claim: &Claim) -> (bool, bool, u64, bool) {
        let is_recorded = self.recorded.get(host).is_some_and(|owner| &**owner == claim.namespace());
        (claim.ingress.is_outpost, !is_recorded, claim.site.since, !claim.ingress.has_address)
    }

    /// Who holds a host, and the namespace that came first if there are several.
    fn grants<'a>(&self, host: &str, claims: &[Claim<'a>]) -> (Option<Holder<'a>>, Option<Arc<str>>) {
        let wide = wildcard(host).map(|wildcard| self.claims(&wildcard)).unwrap_or_default();
        let rank = |claim: &Claim| {
            (self.seniority(host, claim), if claim.ingress.has_address { 0 } else { claim.ingress.created })
        };
        let cover = |claim: &Claim| wide.first().filter(|first| rank(first) < rank(claim));
        let above = wide.first().map(|first| Holder::new(first, &wide));
        let is_covered =
            |claim: &Claim| cover(claim).and(above.as_ref()).is_some_and(|above| !above.admits(claim));
        let holder = claims.iter().find(|claim| !is_covered(claim));
        let first = claims.first().map(|first| cover(first).unwrap_or(first));
        let has_rival = |first: &&Claim| {
            claims.iter().chain(wide.first()).any(|one| one.namespace() != first.namespace())
        };
        let owner = first.filter(has_rival).map(|first| first.key.name.namespace.clone());
        (holder.map(|holder| Holder::new(holder, claims)), owner.filter(|_| !host.is_empty()))
    }

    /// The Secrets that an Ingress needs for the hosts that it holds.
    pub(crate) fn secrets(&self, key: &Key) -> BTreeSet<(&Name, Purpose)> {
        let Some(ingress) = self.all.get(key) else { return BTreeSet::new() };
        let held = ingress.sites.iter().filter(|site| site.is_held);
        let holds_any = held.clone().next().is_some();
        let others = ingress.secrets.iter().filter(|_| holds_any).map(|(name, purpose)| (name, *purpose));
        // No certificate is ordered for a host that another Secret serves.
        let used = held.filter(|site| site.is_certifying || !ingress.switches.is_acme);
        used.filter_map(|site| Some((site.certificate.as_ref()?, Purpose::Certificate)))
            .chain(others)
            .collect()
    }

    /// The hosts for which an Ingress orders certificates, each with its Secret.
    pub(crate) fn ordered(&self, key: &Key) -> impl Iterator<Item = (&str, &Name)> + use<'_> {
        let ingress = self.all.get(key).filter(|ingress| ingress.switches.is_acme);
        let sites = ingress.into_iter().flat_map(|ingress| &ingress.sites);
        let held = sites.filter(|site| site.is_certifying && is_exact(&site.host));
        held.filter_map(|site| Some((&*site.host, site.certificate.as_ref()?)))
    }

    /// The hosts of an Ingress at which the gateway ends TLS.
    pub(crate) fn secured(&self, key: &Key) -> impl Iterator<Item = &str> + use<'_> {
        let ingress = self.all.get(key).filter(|ingress| !ingress.switches.is_passthrough);
        let sites = ingress.into_iter().flat_map(|ingress| &ingress.sites);
        sites.filter(|site| site.is_held && site.has_tls).map(|site| &*site.host)
    }

    /// The Ingresses of Skep's classes.
    pub(crate) fn own(&self) -> impl Iterator<Item = &Key> {
        self.all.iter().filter(|(_, ingress)| ingress.is_own).map(|(key, _)| key)
    }

    /// Those at the address of a separate class, or else at the shared one.
    pub(crate) fn at<'a>(&'a self, class: Option<&'a str>) -> impl Iterator<Item = &'a Key> {
        self.all
            .iter()
            .filter(move |(_, one)| one.is_own && one.class.as_deref() == class)
            .map(|(key, _)| key)
    }

    /// The class of an Ingress, if that is separate.
    pub(crate) fn separate_class(&self, key: &Key) -> Option<&str> {
        self.all.get(key)?.class.as_deref()
    }

    /// The Service with the address of an Ingress.
    pub(crate) fn service(&self, key: &Key) -> Name {
        entrances::service(self.separate_class(key))
    }

    /// The port for HTTPS at that address.
    pub(crate) fn secure_port(&self, key: &Key) -> Option<&Port> {
        Some(&self.entrances.0.get(&self.all.get(key)?.class)?.ports[1])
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
        let shadowed = ingress.sites.iter().find(|site| site.is_shadowed).map(|site| {
            let host = if site.host.is_empty() { "the rule without a host" } else { &site.host };
            Problem::new("PathTaken", format!("An older Ingress has the same path for {host}, and gets its requests; remove one of the two"))
        });
        Some((
            lost.is_empty(),
            taken.into_iter().chain(shadowed).chain(ingress.warnings.iter().cloned()).collect(),
        ))
    }
}

/// The namespace that has a host, with those of its claims that let others in.
struct Holder<'a> {
    namespace: &'a str,
    sharing: Vec<&'a Ingress>,
}

impl<'a> Holder<'a> {
    fn new(first: &Claim<'a>, claims: &[Claim<'a>]) -> Self {
        let own =
            claims.iter().filter(|claim| claim.namespace() == first.namespace()).map(|claim| claim.ingress);
        Holder {
            namespace: first.namespace(),
            sharing: own.filter(|one| !one.shares.is_empty() || one.judge.is_some()).collect(),
        }
    }

    fn admits(&self, claim: &Claim) -> bool {
        let guest = claim.namespace();
        let admits = |own: &&Ingress| {
            own.shares.contains("*")
                || own.shares.contains(guest)
                || claim.ingress.is_outpost && own.judge.as_deref() == Some(guest)
        };
        guest == self.namespace || self.sharing.iter().any(admits)
    }
}
