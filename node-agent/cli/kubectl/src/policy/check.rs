//! Finds the seen connections that new policies would refuse. Pure.

use super::records::{End, Link, NEVER_SEEN, Records, time};
use super::selectors::is_one_time;
use crate::output::{fill, printable_line, warning};
use anyhow::{Context as _, Result, ensure};
use serde::Serialize;
use serde_json::Value;
use skep_object::Object;
use skep_policy::{Cluster, Connection, NamedPort, Party, Pod, REPORT_ONLY, Verdicts, dns_pod};
use skep_reports::SeenPod;
use skep_views::{FromTree as _, Header};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

/// The policies among the objects of files; those without a namespace are in `namespace`.
pub(super) fn policies(objects: Vec<Value>, namespace: &str) -> Result<Cluster> {
    let mut found = Cluster::default();
    for mut tree in objects {
        let Header { kind, api_version, metadata } = Header::from_tree(&tree);
        let is_global = match (&*kind, &*api_version) {
            ("NetworkPolicy", "networking.k8s.io/v1") => false,
            ("ClusterNetworkPolicy", "policy.networking.k8s.io/v1alpha2") => true,
            ("Ingress" | "IngressClass" | "IPAddress" | "ServiceCIDR", _) => continue,
            (kind, version)
                if kind.to_lowercase().contains("networkpolic")
                    || version.starts_with("networking.k8s.io/") =>
            {
                anyhow::bail!(
                    "Skep does not know the kind {kind:?} of {version:?}; use NetworkPolicy of networking.k8s.io/v1, or ClusterNetworkPolicy of policy.networking.k8s.io/v1alpha2"
                )
            }
            _ => continue,
        };
        ensure!(tree["metadata"]["name"].is_string(), "a policy has no metadata.name");
        if !is_global && metadata.namespace.is_empty() {
            tree["metadata"]["namespace"] = namespace.into();
        }
        let object =
            Arc::new(Object::from_value(tree, 1, &[]).context("the metadata of a policy are invalid")?);
        if is_global { &mut found.cluster_policies } else { &mut found.policies }.push(object);
    }
    ensure!(
        !found.policies.is_empty() || !found.cluster_policies.is_empty(),
        "the files have no NetworkPolicy or ClusterNetworkPolicy"
    );
    Ok(found)
}

/// The cluster once the new policies are enforced, and with them those that only report by the label of the same namespace.
fn enforced(present: &Cluster, new: &Cluster) -> Cluster {
    let enforce = |policy: &Arc<Object>| {
        let mut tree = policy.value();
        tree["metadata"]["annotations"][REPORT_ONLY] = "false".into();
        Object::from_value(tree, 1, &[]).map_or_else(|_| policy.clone(), Arc::new)
    };
    let applied = |present: &[Arc<Object>], new: &[Arc<Object>]| {
        let all = present.iter().cloned().chain(new.iter().map(enforce));
        BTreeMap::from_iter(all.map(|object| (object.meta().key(), object))).into_values().collect()
    };
    let mut after = Cluster {
        policies: applied(&present.policies, &new.policies),
        cluster_policies: applied(&present.cluster_policies, &new.cluster_policies),
        ..present.clone()
    };
    for policy in &new.policies {
        after
            .namespaces
            .get_mut(&policy.meta().namespace)
            .and_then(|labels| Arc::make_mut(labels).remove(REPORT_ONLY));
    }
    after
}

/// Connections that would be refused.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Refused {
    pub(super) client: String,
    pub(super) server: String,
    pub(super) port: u16,
    protocol: String,
    /// `egress` of the client, or `ingress` of the server.
    pub(super) direction: &'static str,
    /// The policies that apply there.
    policies: Vec<String>,
    last_seen: String,
    /// If such a connection was not seen: why the same work can need it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) reason: Option<String>,
}

/// The result of a check.
#[derive(Debug, Serialize)]
pub(super) struct Report {
    period: String,
    /// Number of different connections that were checked.
    checked: usize,
    pub(super) refused: Vec<Refused>,
    /// What could not be read or evaluated; the notes have it, too.
    pub(super) unchecked: Vec<String>,
    pub(super) notes: Vec<String>,
}

fn pod(seen: &SeenPod) -> Pod {
    let ports = seen.ports.iter().map(|(name, protocol, port)| NamedPort {
        name: name.clone(),
        protocol: *protocol,
        port: *port,
    });
    Pod {
        namespace: seen.namespace.as_str().into(),
        labels: Arc::new(seen.labels.clone()),
        ports: ports.collect(),
    }
}

/// The pod that replaces one after a rollout or in the next run.
fn successor(seen: &SeenPod) -> Pod {
    let renew = |(key, value): (&str, &str)| {
        (key.into(), if is_one_time(seen, (key, value)) { "next" } else { value }.into())
    };
    let labels = seen.labels.iter().map(|(key, value)| renew((key, value))).collect();
    Pod { labels: Arc::new(labels), ..pod(seen) }
}

/// The reason of a connection that only the successors of its pods cannot open.
const ONE_TIME: &str = "the next rollout or run changes a label that the policies select by";

/// Stands for the addresses for which a record had no room.
const UNLISTED: &str = "other addresses";

/// A side with each of its addresses, and how it is called then.
fn parties<'a>(end: &End<'a>, pod: Option<&'a Pod>) -> Vec<(Party<'a>, String)> {
    let at = |address: Option<IpAddr>| Party {
        address: address.unwrap_or(Ipv4Addr::UNSPECIFIED.into()),
        pod,
        domain: None,
    };
    match end {
        End::Pod(seen) => vec![(at(seen.addresses.first().copied()), end.to_string())],
        End::Dns => vec![(at(None), end.to_string())],
        End::Domain(name, address) => vec![(Party { domain: Some(name), ..at(*address) }, end.to_string())],
        End::Machines { addresses, has_more, .. } => {
            let listed = addresses.iter().map(|address| (at(Some(*address)), format!("{address} ({end})")));
            // Only a rule for all addresses of a family has the unspecified one.
            let any = [IpAddr::from(Ipv4Addr::UNSPECIFIED), Ipv6Addr::UNSPECIFIED.into()]
                .into_iter()
                .filter(|any| *has_more && addresses.iter().any(|one| one.is_ipv4() == any.is_ipv4()));
            listed.chain(any.map(|any| (at(Some(any)), UNLISTED.to_owned()))).collect()
        }
        End::Unknown(_) => Vec::new(),
    }
}

/// A note for each new policy that selects no pod, which is usually a mistake.
fn without_pods(records: &Records, present: &Cluster, new: &Cluster) -> Vec<String> {
    let pods: Vec<Pod> = records.pods().map(pod).collect();
    let is_idle = |policies: Vec<_>, cluster_policies: Vec<_>| {
        // Only ClusterNetworkPolicies select their pods by the labels of namespaces.
        let namespaces =
            if cluster_policies.is_empty() { BTreeMap::new() } else { present.namespaces.clone() };
        let alone = Verdicts::new(&Cluster {
            policies,
            cluster_policies,
            namespaces,
            enforces_all: true,
            ..Cluster::default()
        });
        !pods.iter().any(|pod| alone.applies_to(pod))
    };
    let namespaced = new.policies.iter().filter(|&policy| is_idle(vec![policy.clone()], Vec::new()));
    let idle = namespaced
        .chain(new.cluster_policies.iter().filter(|&policy| is_idle(Vec::new(), vec![policy.clone()])));
    idle.map(|policy| {
        format!(
            "The policy {} selects no pod that was seen; check its namespace and labels.",
            policy.meta().key()
        )
    })
    .collect()
}

/// The direction in which policies refuse a connection to this server, and their names.
fn refusal<'a>(
    verdicts: &'a Verdicts,
    connection: &Connection<'_>,
    server: &End<'_>,
) -> Option<(&'static str, Vec<&'a str>)> {
    if let Some(policies) = verdicts.egress(connection) {
        return Some(("egress", policies));
    }
    // The DNS servers are not pods, so no policy isolates them.
    verdicts.ingress(connection).filter(|_| *server != End::Dns).map(|policies| ("ingress", policies))
}

impl Report {
    /// What the `new` policies would refuse, and the `present` ones do not.
    pub(super) fn of(records: &Records, present: &Cluster, new: Cluster) -> Self {
        let idle = without_pods(records, present, &new);
        let after = enforced(present, &new);
        let (before, after) = (Verdicts::new(present), Verdicts::new(&after));
        let is_new = |problem: &&str| before.problems().all(|old| old != *problem);
        let mut unknown: BTreeSet<String> =
            after.problems().filter(is_new).map(|problem| format!("{problem}.")).collect();
        let (mut checked, mut refused) = (BTreeSet::new(), BTreeMap::new());
        let mut links = records.links();
        links.sort_by_key(|link| link.last);
        // A refusal of what was seen replaces that of the successors.
        for (is_next, link) in
            [true, false].into_iter().flat_map(|is_next| links.iter().map(move |link| (is_next, link)))
        {
            let Link { client, server, port, protocol, last, reason, .. } = link;
            let labelled = if is_next { successor } else { pod };
            let pods = [client, server]
                .map(|end| end.pod().map(labelled).or_else(|| (*end == End::Dns).then(dns_pod)));
            let Some(number) = skep_abi::proto::from_api(Some(protocol)) else { continue };
            if pods.iter().flatten().any(|pod| after.applies_to(pod)) {
                unknown.extend(link.gap());
            }
            let servers = parties(server, pods[1].as_ref());
            for (from, client) in parties(client, pods[0].as_ref()) {
                for (to, name) in &servers {
                    let connection = Connection { client: from, server: *to, protocol: number, port: *port };
                    let key = (client.clone(), name.clone(), *port, *protocol);
                    let refusal = |verdicts| refusal(verdicts, &connection, server);
                    let refusal = refusal(&after).filter(|_| refusal(&before).is_none());
                    if client == UNLISTED || name == UNLISTED {
                        unknown.extend(refusal.map(|_| {
                            format!(
                                "{} to {server}, {port}/{protocol}: there were too many addresses to record, and the policies do not allow all.",
                                link.client
                            )
                        }));
                        continue;
                    }
                    checked.insert(key.clone());
                    if let Some((direction, policies)) = refusal {
                        let (client, server, protocol) =
                            (client.clone(), name.clone(), (*protocol).to_owned());
                        refused.insert(
                            key,
                            Refused {
                                client,
                                server,
                                port: *port,
                                protocol,
                                direction,
                                policies: policies.into_iter().map(str::to_owned).collect(),
                                last_seen: time(*last),
                                reason: if is_next { Some(ONE_TIME.to_owned()) } else { reason.clone() },
                            },
                        );
                    }
                }
            }
        }
        let reporting = after.reporting().map(|name| format!("{name} only reports, so it was left out."));
        let notes = records.notes().into_iter().chain(idle).chain(reporting).chain(unknown.clone()).collect();
        Self {
            period: records.period(),
            checked: checked.len(),
            refused: refused.into_values().collect(),
            unchecked: records.omissions().chain(unknown).collect(),
            notes,
        }
    }

    /// Adds what the caller could not read.
    pub(super) fn add_unchecked(&mut self, sentences: Vec<String>) {
        self.notes.extend_from_slice(&sentences);
        self.unchecked.extend(sentences);
    }

    pub(super) fn text(&self) -> String {
        let mut text = String::new();
        for Refused { client, server, port, protocol, direction, policies, last_seen, reason } in
            &self.refused
        {
            let why = reason.clone().unwrap_or_else(|| format!("last seen {last_seen}"));
            text += &format!(
                "{}\n",
                fill("REFUSED  ", &printable_line(&format!("{client} → {server}, {port}/{protocol}")))
            );
            text += &format!(
                "{}\n",
                fill(
                    "         ",
                    &printable_line(&format!("by the {direction} of {}; {why}", policies.join(", ")))
                )
            );
        }
        let summary = format!(
            "The policies would refuse {} of the {} connections that were seen {}, or that can replace those.{}",
            self.refused.len(),
            self.checked,
            self.period,
            if self.unchecked.is_empty() { "" } else { " The check is incomplete, so they may refuse more." }
        );
        text += &format!("{}\n{}\n", fill("", &summary), fill("", NEVER_SEEN));
        let line = |note: &String| match self.unchecked.contains(note) {
            true => fill("Unknown: ", &printable_line(note)) + "\n",
            false => warning(note) + "\n",
        };
        text + &self.notes.iter().map(line).collect::<String>()
    }
}
