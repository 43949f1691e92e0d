//! Turns a status and logs into lines that are the same in every cluster.

use std::collections::BTreeMap;
use std::fs;

use anyhow::{Context, Result};
use base64::Engine;
use regex::{Captures, Regex};
use serde_json::Value;
use skep_object::quantity::Quantity;
use skep_testing::Random;
use xtask::api::{Api, elements};
use xtask::cluster::Config;

/// The lists of containers in a status.
pub(super) const LISTS: [&str; 3] =
    ["initContainerStatuses", "containerStatuses", "ephemeralContainerStatuses"];
/// Fields of a status of which only the presence is compared.
const OPAQUE: [&str; 6] =
    ["startTime", "startedAt", "finishedAt", "lastTransitionTime", "containerID", "imageID"];
/// Patterns of what differs from run to run, with their replacements.
const VARYING: [(&str, &str); 5] = [
    (r"\.\.\d{4}(_\d\d){5}\.\d+", "..<time>"),
    (r"[0-9a-f]{64}", "<id>"),
    (r"kube-api-access-\w{5}", "kube-api-access"),
    (r"-----BEGIN CERTIFICATE-----[^\x22]*", "<certificates>"),
    (r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", "<other uid>"),
];

/// What a cluster has chosen, by the names that replace it.
pub(super) struct Names {
    addresses: BTreeMap<String, String>,
    texts: Vec<(String, String)>,
    varying: Vec<(Regex, &'static str)>,
    address: Regex,
    options: Regex,
    token: Regex,
    time: Regex,
}

impl Names {
    /// Those of a cluster whose Services exist.
    pub(super) fn read(config: &Config, api: &Api, node: &Value) -> Result<Self> {
        let own = config.node("1")?;
        let mut addresses = BTreeMap::new();
        for service in api.list("/api/v1/services")? {
            let name = format!(
                "<{}/{}>",
                text(&service["metadata"]["namespace"]),
                text(&service["metadata"]["name"])
            );
            addresses.insert(text(&service["spec"]["clusterIP"]).to_owned(), name);
        }
        addresses.insert(config.facts()?.cluster_dns, "<dns>".to_owned());
        addresses.insert(own.ip.to_string(), "<node's address>".to_owned());
        let hosts = fs::read("/etc/hosts").unwrap_or_default();
        let mut texts = vec![
            (format!("(host network).\\n{}", hosts.escape_ascii()), "(host network).\\n<hosts>".to_owned()),
            (format!("host={:?}", skep_images::shell::hostname()), "host=<machine>".to_owned()),
            (format!("HOSTNAME {:?}", skep_images::shell::hostname()), "HOSTNAME <machine>".to_owned()),
            (own.name.clone(), "<node>".to_owned()),
            ("n".repeat(50), "<50 n>".to_owned()),
        ];
        for resource in ["cpu", "memory", "ephemeral-storage"] {
            let amount = Quantity::parse(text(&node["status"]["allocatable"][resource])).context(resource)?;
            let amount = if resource == "cpu" { amount.milli_value() } else { amount.value() };
            texts.push((format!("\"{amount}\""), format!("<{resource} of the node>")));
        }
        let varying = VARYING.iter().map(|(pattern, name)| Ok((Regex::new(pattern)?, *name)));
        Ok(Names {
            addresses,
            texts,
            varying: varying.collect::<Result<_>>()?,
            address: Regex::new(r"\d+\.\d+\.\d+\.\d+")?,
            options: Regex::new(r"options ([^\\]+)")?,
            token: Regex::new(r"eyJ[\w-]+\.([\w-]+)\.[\w-]+")?,
            time: Regex::new(r"^\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{9}(Z|[+-]\d\d:\d\d)")?,
        })
    }

    /// A fact about a pod, without what the cluster has chosen.
    pub(super) fn replace(&self, fact: &str, uid: &str, pod_ip: &str) -> String {
        let fact = self.token.replace_all(fact, |found: &Captures<'_>| token(&found[1]));
        let mut fact =
            self.texts.iter().fold(fact.replace(uid, "<uid>"), |fact, (from, to)| fact.replace(from, to));
        for (pattern, name) in &self.varying {
            fact = pattern.replace_all(&fact, *name).into_owned();
        }
        let fact = self.address.replace_all(&fact, |found: &Captures<'_>| {
            let other = if &found[0] == pod_ip { "<pod's address>" } else { &found[0] };
            self.addresses.get(&found[0]).map_or(other, String::as_str).to_owned()
        });
        // The kubelet keeps the options of a resolver in a map.
        let sorted = |found: &Captures<'_>| {
            let mut options = Vec::from_iter(found[1].split(' '));
            options.sort_unstable();
            format!("options {}", options.join(" "))
        };
        self.options.replace_all(&fact, sorted).into_owned()
    }

    /// A whole log in one short line, without its times.
    pub(super) fn log(&self, log: &[u8]) -> String {
        let log = String::from_utf8_lossy(log);
        short(&log.split_inclusive('\n').map(|line| self.time.replace(line, "<time>")).collect::<String>())
    }
}

pub(super) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// For whom a token with these claims is, and whose it is. Each API server has its own default audience.
fn token(claims: &str) -> String {
    let claims = base64::engine::general_purpose::URL_SAFE_NO_PAD.decode(claims).unwrap_or_default();
    let claims: Value = serde_json::from_slice(&claims).unwrap_or_default();
    let audience = if claims["aud"][0] == "vault" { "vault" } else { "the server" };
    format!(
        "<token of {} in {} for {audience}>",
        text(&claims["sub"]),
        text(&claims["kubernetes.io"]["pod"]["uid"])
    )
}

/// A text, or the length, a digest and both ends of a long one.
fn short(text: &str) -> String {
    if text.len() <= 400 {
        return format!("{text:?}");
    }
    let first: String = text.chars().take(20).collect();
    let last = text.char_indices().nth_back(19).map_or(text, |(at, _)| &text[at..]);
    format!("{first:?}…{last:?}({}:{:08x})", text.len(), Random::named(0, text).number() >> 32)
}

/// Adds `path=value` for all values below one.
fn flatten(path: &str, value: &Value, words: &mut Vec<String>) {
    let below = |name: &str| if path.is_empty() { name.to_owned() } else { format!("{path}.{name}") };
    match value {
        Value::Null => {}
        Value::Object(fields) if !fields.is_empty() => {
            for (name, value) in BTreeMap::from_iter(fields) {
                if OPAQUE.contains(&name.as_str()) && !text(value).is_empty() {
                    words.push(below(name));
                } else {
                    flatten(&below(name), value, words);
                }
            }
        }
        Value::Array(list) => {
            list.iter().enumerate().for_each(|(index, one)| flatten(&below(&index.to_string()), one, words))
        }
        Value::String(text) => words.push(format!("{path}={}", short(text))),
        other => words.push(format!("{path}={other}")),
    }
}

fn line(subject: &str, value: &Value) -> String {
    let mut words = vec![subject.to_owned()];
    flatten("", value, &mut words);
    words.join(" ")
}

/// The facts of a pod's status.
pub(super) fn of_status(mut status: Value) -> Vec<String> {
    let mut facts = Vec::new();
    for list in LISTS {
        let containers = status[list].take();
        let names = Vec::from_iter(elements(&containers).iter().map(|container| text(&container["name"])));
        facts.extend((!names.is_empty()).then(|| format!("{list} {}", names.join(" "))));
        for mut container in elements(&containers).iter().cloned() {
            let name = container["name"].take();
            let name = text(&name);
            let mounts = container["volumeMounts"].take();
            let values = |mount: &Value| {
                let fields = BTreeMap::from_iter(mount.as_object().into_iter().flatten());
                Vec::from_iter(fields.values().map(|value| value.to_string().replace('"', ""))).join(",")
            };
            facts.push(format!(
                "{name} mounts {}",
                Vec::from_iter(elements(&mounts).iter().map(values)).join(" ")
            ));
            for part in ["state", "lastState"] {
                facts.push(line(&format!("{name} {part}"), &container[part].take()));
            }
            facts.push(line(&format!("{name} status"), &container));
        }
    }
    facts.extend(elements(&status["conditions"].take()).iter().map(|condition| line("condition", condition)));
    facts.extend(
        ["allocatedResources", "resources"].map(|part| line(&format!("pod {part}"), &status[part].take())),
    );
    facts.push(line("pod", &status));
    facts
}
