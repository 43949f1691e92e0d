//! What the flags and keys of k3s, kubeadm and Kubernetes' programs mean for Skep. Pure: no clock or I/O.
//!
//! kind, the node image in place of k3s, envtest and `skep import` all ask this crate, whose knowledge is in `table.txt`. Each key gets a
//! [`Verdict`]; one that the table does not know is refused.

mod gates;
mod keys;
pub mod replaced;
mod restrictions;
mod table;
#[cfg(test)]
mod tests;

pub use keys::{flags, plain};

use serde_json::Value;
use skep_settings::value;
use std::collections::{BTreeMap, BTreeSet};

/// The short flags of k3s, with their long names.
pub const K3S_SHORT: [(char, &str); 8] = [
    ('c', "config"),
    ('d', "data-dir"),
    ('i', "node-ip"),
    ('l', "log"),
    ('o', "write-kubeconfig"),
    ('s', "server"),
    ('t', "token"),
    ('v', "v"),
];

/// How the keys end whose values add up, although no setting takes them.
const ADDING: [&str; 3] = ["feature-gates", "featureGates", "runtime-config"];

/// A program of Kubernetes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Program {
    /// kube-apiserver.
    ApiServer,
    /// kube-controller-manager.
    ControllerManager,
    /// kube-scheduler.
    Scheduler,
    /// The kubelet.
    Kubelet,
}

/// What Skep does with a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// A setting does the same.
    Honoured {
        /// The name of the setting.
        setting: &'static str,
        /// Its values, which are valid.
        values: Vec<String>,
    },
    /// The key changes nothing for users of the cluster.
    Harmless,
    /// The key is accepted, but users must be told this difference.
    Differs(String),
    /// Skep cannot do that; with the remedy.
    Refused(String),
}

/// A key with a verdict. One key can have several findings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// The key as users know it, such as `kubelet --max-pods`. It has no value, which may be a secret.
    pub key: String,
    /// What Skep does with it.
    pub verdict: Verdict,
    /// The section and the name by which the table has judged it.
    row: String,
}

/// The findings for the keys of one cluster or node, in their order.
#[derive(Clone, Debug, Default)]
pub struct Translation {
    findings: Vec<Finding>,
    /// The last value of each flag of k3s.
    of_k3s: BTreeMap<String, String>,
}

/// The flags of k3s that the table names.
pub fn k3s_flags() -> BTreeSet<&'static str> {
    names(|row| row.section == "k3s")
}

/// The flags of kube-apiserver that skep-server has, too, although they are no settings.
pub fn passed_flags() -> BTreeSet<&'static str> {
    names(|row| row.actions == [("pass", "")])
}

fn names(of: fn(&table::Row) -> bool) -> BTreeSet<&'static str> {
    let patterns = table::ROWS.iter().filter(|row| of(row)).flat_map(|row| &row.patterns);
    patterns.filter_map(|pattern| pattern.split('=').next()).filter(|name| *name != "*").collect()
}

impl Translation {
    /// Adds a command line of k3s.
    pub fn k3s_arguments(&mut self, words: &[String]) {
        flags(words).iter().for_each(|(name, value)| self.k3s_flag(name, value));
    }

    /// Adds a flag of k3s.
    pub fn k3s_flag(&mut self, name: &str, value: &str) {
        let long = K3S_SHORT.iter().find(|(short, _)| name.chars().eq([*short]));
        let name = long.map_or(name, |(_, long)| long);
        self.judge(&format!("k3s --{name}"), "k3s", name, value);
    }

    /// Adds a key of one of k3s' files.
    pub fn k3s_key(&mut self, file: &std::path::Path, name: &str, value: &str) {
        self.judge(&format!("{}: {name}", file.display()), "k3s", name, value);
    }

    /// Adds a variable of k3s' environment.
    pub fn k3s_variable(&mut self, name: &str, value: &str) {
        self.judge(name, "variable", name, value);
    }

    /// Adds flags of a program of Kubernetes.
    pub fn arguments(&mut self, program: Program, words: &[String]) {
        let section =
            ["kube-apiserver", "kube-controller-manager", "kube-scheduler", "kubelet"][program as usize];
        for (name, value) in flags(words) {
            self.judge(&format!("{section} --{name}"), section, &name, &value);
        }
    }

    /// Adds a document of kubeadm, of the kubelet or of kube-proxy.
    pub fn document(&mut self, document: &Value) {
        let kind = plain(&document["kind"]);
        let is_of_kubeadm =
            ["ClusterConfiguration", "InitConfiguration", "JoinConfiguration"].contains(&&*kind);
        for (path, value) in keys::of_document(document) {
            self.judge(
                &format!("{kind} {path}"),
                if is_of_kubeadm { "kubeadm" } else { &kind },
                &path,
                &value,
            );
        }
    }

    /// All findings.
    pub fn findings(&self) -> &[Finding] {
        &self.findings
    }

    /// The last value of a flag of k3s, which may have been a variable.
    pub fn k3s_value(&self, name: &str) -> Option<&str> {
        self.of_k3s.get(name).map(String::as_str)
    }

    /// The values of the honoured keys, by setting. Lists add up; of other values, the last one counts.
    pub fn settings(&self) -> BTreeMap<&'static str, Vec<String>> {
        let mut all = BTreeMap::<_, Vec<String>>::new();
        for finding in &self.findings {
            let Verdict::Honoured { setting, values } = &finding.verdict else { continue };
            let known = all.entry(*setting).or_default();
            let is_list = skep_settings::find(setting).is_some_and(|key| key.kind.takes_several());
            // The server refuses a flag that it gets twice.
            let is_repeated = |old: &String| values.iter().any(|new| new == old || is_same_flag(old, new));
            // Several programs name the same ranges.
            let is_replaced = !is_list || ["cluster-cidr", "service-cluster-ip-range"].contains(setting);
            known.retain(|old| !is_replaced && !is_repeated(old));
            known.extend(values.iter().cloned());
        }
        all
    }

    /// A line for each key that is accepted with a difference.
    ///
    /// # Errors
    /// A line for each refused key.
    pub fn differences(&self) -> Result<Vec<String>, String> {
        let (mut differences, mut refused) = (Vec::new(), Vec::new());
        for Finding { key, verdict, .. } in &self.findings {
            let (lines, text): (&mut Vec<String>, _) = match verdict {
                Verdict::Differs(text) => (&mut differences, text),
                Verdict::Refused(text) => (&mut refused, text),
                _ => continue,
            };
            // kind gives the same feature gates to each program.
            if !key.to_lowercase().contains("gates") || !lines.iter().any(|line| line.ends_with(text)) {
                lines.push(format!("{key}: {text}"));
            }
        }
        if refused.is_empty() { Ok(differences) } else { Err(refused.join("\n")) }
    }

    fn judge(&mut self, key: &str, section: &str, name: &str, value: &str) {
        if value.is_empty() {
            return self.add(key, "", vec![Verdict::Harmless]);
        }
        let (value, own) = (table::spelled(section, name, value), format!("{section} {name}"));
        if section == "k3s" {
            self.of_k3s.insert(name.to_owned(), value.to_owned());
        }
        let is_program = section == "kubelet" || section.starts_with("kube-");
        let common = || table::find("program", name, value).filter(|_| is_program);
        let Some((row, rest)) = table::find(section, name, value).or_else(common) else {
            if section == "KubeletConfiguration" {
                return self.judge(key, "kubelet", &skep_object::names::separate_words(name, '-'), value);
            }
            return self.add(
                key,
                &own,
                vec![set(if is_program || section == "k3s" { name } else { "" }, value)],
            );
        };
        let mut verdicts = Vec::new();
        for &(verb, argument) in &row.actions {
            match verb {
                "as" => {
                    let (section, name) = argument.split_once(' ').unwrap_or_default();
                    self.judge(key, section, name, value);
                }
                "rest" => self.judge(key, argument, rest, value),
                "each" => value.split(',').for_each(|item| self.judge(key, argument, item.trim(), "true")),
                "flag" => {
                    let (name, value) = value.split_once('=').unwrap_or((value, "true"));
                    let name = name.trim_start_matches('-');
                    self.judge(&format!("{argument} --{name}"), argument, name, value);
                }
                _ => verdicts.push(verdict(verb, argument, if rest.is_empty() { name } else { rest }, value)),
            }
        }
        self.add(key, &own, verdicts);
    }

    /// Adds the verdicts for a key. They replace those of its earlier values, unless the values add up.
    fn add(&mut self, key: &str, row: &str, verdicts: Vec<Verdict>) {
        let is_list = |verdict: &Verdict| matches!(verdict, Verdict::Honoured { setting, .. } if skep_settings::find(setting).is_some_and(|key| key.kind.takes_several()));
        let adds_up = verdicts.is_empty()
            || row.is_empty()
            || verdicts.iter().any(is_list)
            || ADDING.iter().any(|end| row.ends_with(end));
        if !adds_up {
            self.findings.retain(|earlier| earlier.row != row);
        }
        for verdict in verdicts {
            let finding = Finding { key: key.to_owned(), verdict, row: row.to_owned() };
            if self.findings.last() != Some(&finding) {
                self.findings.push(finding);
            }
        }
    }
}

/// Whether two values of `server-args` are the same flag, and not one that may be repeated.
fn is_same_flag(a: &str, b: &str) -> bool {
    let name = |flag| str::split_once(flag, '=').map(|(name, _)| name);
    a.starts_with("--") && name(a) == name(b) && name(a) != Some("--oidc-required-claim")
}

fn verdict(verb: &str, argument: &str, name: &str, value: &str) -> Verdict {
    match verb {
        "harmless" => Verdict::Harmless,
        "note" => Verdict::Differs(argument.to_owned()),
        "set" => argument.split_once('=').map_or_else(|| set(argument, value), |(name, value)| set(name, value)),
        "pass" => set("server-args", &format!("--{name}={value}")),
        "gates" => gates::judge(value),
        "versions" => versions(value),
        "ranges" if value.split(',').next().is_some_and(|first| first.contains(':')) => Verdict::Refused(
            "Skep needs IPv4 as the first family: name an IPv4 range first; in kind, use `ipFamily: ipv4` or `dual`".to_owned(),
        ),
        "ranges" => set(argument, value),
        "schedule" => restrictions::schedule(argument, value),
        "lasts" => restrictions::lifetime(argument, value),
        "ciphers" => restrictions::ciphers(value),
        "thresholds" => {
            // kind turns those of the disk off, and means the one of the memory to stay.
            let is_on = |one: &&str| !one.ends_with("=0%");
            let on: Vec<String> = value.split(',').filter(is_on).map(|one| one.replace('=', "<")).collect();
            if on.is_empty() { Verdict::Harmless } else { set(argument, &on.join(",")) }
        }
        _ => Verdict::Refused(argument.to_owned()),
    }
}

fn set(name: &str, text: &str) -> Verdict {
    let Some(key) = skep_settings::find(name) else {
        return Verdict::Refused(
            "Skep does not know it: remove it, or look for a setting in `skep config`".to_owned(),
        );
    };
    // The kubelet's numbers for no limit.
    if matches!((key.name, text), ("pod-max-pids", "-1") | ("healthz-port", "0")) {
        return Verdict::Harmless;
    }
    match value::read(key.kind, &[text.to_owned()]) {
        Ok(values) => Verdict::Honoured { setting: key.name, values },
        Err(what) => Verdict::Refused(format!("the setting {} {what}", key.name)),
    }
}

/// Judges `--runtime-config`. A version that is not served is accepted: files ask for it for the sake of older servers, and a client that
/// needs it fails with its name.
fn versions(list: &str) -> Verdict {
    let mut absent = Vec::new();
    for entry in list.split(',').map(str::trim).filter(|entry| !entry.is_empty()) {
        let (name, value) = entry.split_once('=').unwrap_or((entry, "true"));
        let is_stable = !["alpha", "beta", "legacy"].iter().any(|stage| name.contains(stage));
        match (value.eq_ignore_ascii_case("false"), is_stable) {
            (true, true) => return Verdict::Refused(format!("Skep cannot turn {name} off: remove it")),
            (false, _) if !is_stable || name == "api/all" => absent.push(name),
            _ => {}
        }
    }
    if absent.is_empty() {
        return Verdict::Harmless;
    }
    Verdict::Differs(format!("Skep serves only stable versions, so {} has no effect", absent.join(", ")))
}
