//! The flags and configuration of the old cluster's programs, as far as its objects show them. `skep-foreign-flags` judges each.

use crate::add_ons::is_among;
use crate::views::SourceObject;
use crate::{Options, Report, Settings};
use skep_foreign_flags::{Finding, Program, Translation, Verdict};
use skep_object::decode::{Format, decode};
use skep_settings::{Scope, pod_network};
use skep_views::pod_details::Spec;
use skep_views::{FromTree, Text, views};
use std::collections::BTreeMap;

/// The static pods of a control plane that configure nothing that Skep has.
const OTHER_PARTS: &str = "kube-proxy-* cloud-controller-manager-* etcd-*";
/// The files with the keys that a distribution makes for itself. Skep has its own.
const OWN_KEYS: &str = "*/ca.crt */apiserver.crt */apiserver.key */sa.key */sa.pub */front-proxy-*";
/// Settings whose effect the Node objects have already, or that `--keep-network` decides.
const SETTLED: &str = "node-labels register-with-taints pod-network service-proxy";
/// Settings of a machine for which Skep usually finds a good value itself.
const OPTIONAL: &str = "advertise-address container-runtime-endpoint node-ip node-name resolv-conf";

views! {
    /// The configuration of kubeadm, of the kubelet or of kube-proxy.
    struct Document {
        kind: Text = "kind",
        endpoint: Text = "controlPlaneEndpoint",
    }
}

/// What was seen of the programs.
#[derive(Debug, Default)]
pub(crate) struct Flags {
    /// By the object that shows them.
    translations: BTreeMap<String, Translation>,
    knows_server: bool,
    is_skep: bool,
    /// Whether kube-proxy runs in a static pod, or within k3s.
    pub(crate) has_proxy: bool,
    /// Whether the cluster has ServiceLB, which has no pods while there is no Service for it.
    pub(crate) has_service_lb: bool,
}

impl Flags {
    /// Notes what an object of a built-in kind says.
    pub(crate) fn see(&mut self, object: &SourceObject, name: &str, report: &mut Report) {
        let is_readable = match [&*object.kind, object.namespace(), object.name()] {
            ["Node", ..] => ["k3s", "rke2"].iter().all(|of| self.node(object, of, name, report).is_some()),
            ["ConfigMap", "kube-system", "kubeadm-config" | "kubelet-config" | "kube-proxy"] => {
                self.documents(object, name, report).is_some()
            }
            ["ConfigMap", "kube-system", "skep-config"] => return self.is_skep = true,
            ["Pod", ..] if object.annotation("kubernetes.io/config.mirror").is_some() => {
                return self.static_pod(object, name, report);
            }
            _ => true,
        };
        if !is_readable {
            let text = "The configuration in these objects cannot be read. Compare it with `skep config`.";
            report.problem(text, name);
        }
    }

    fn node(&mut self, node: &SourceObject, program: &str, name: &str, report: &mut Report) -> Option<()> {
        let Some(words) = node.annotation(&format!("{program}.io/node-args")) else { return Some(()) };
        let words: Vec<String> = serde_json::from_str(words).ok()?;
        let variables = node.annotation(&format!("{program}.io/node-env")).unwrap_or("{}");
        let translation = self.translations.entry(name.to_owned()).or_default();
        for (name, value) in serde_json::from_str::<BTreeMap<String, String>>(variables).ok()? {
            // Some versions set it themselves, to the folder of their programs.
            if !(name == "K3S_DATA_DIR" && value.contains("/data/")) {
                translation.k3s_variable(&name, &value);
            }
        }
        translation.k3s_arguments(&words);
        if words.iter().any(|word| word == "server") {
            let (settings, is_k3s) = (translation.settings(), program == "k3s");
            self.knows_server = true;
            self.has_proxy |= is_k3s && !settings.contains_key(pod_network::PROXY);
            self.has_service_lb |= is_k3s && !settings.contains_key("load-balancer");
        }
        let text = "The API shows no files. Look on these machines for registries.yaml, a template for containerd, and your own manifests \
                    and images.";
        report.change(text, name);
        Some(())
    }

    fn documents(&mut self, map: &SourceObject, name: &str, report: &mut Report) -> Option<()> {
        for yaml in map.tree["data"].as_object()?.values() {
            let document = decode(yaml.as_str()?.as_bytes(), Format::Yaml).ok()?.value;
            let Document { kind, endpoint } = Document::from_tree(&document);
            if kind.ends_with("Configuration") {
                self.translations.entry(name.to_owned()).or_default().document(&document);
            }
            if kind == "KubeletConfiguration" {
                let text = "The API shows only what all kubelets have in common. Compare their own flags, as in /etc/default/kubelet, \
                            with `skep config`.";
                report.change(text, name);
            }
            if !endpoint.is_empty() {
                let text = "To keep this address of the API, give the servers tls-san or api-address.";
                report.change(text, &endpoint);
            }
        }
        Some(())
    }

    fn static_pod(&mut self, pod: &SourceObject, name: &str, report: &mut Report) {
        let (own_name, spec) = (pod.name(), pod.spec::<Spec>());
        self.has_proxy |= own_name.starts_with("kube-proxy-");
        let program = match own_name {
            _ if own_name.starts_with("kube-apiserver-") => Program::ApiServer,
            _ if own_name.starts_with("kube-controller-manager-") => Program::ControllerManager,
            _ if own_name.starts_with("kube-scheduler-") => Program::Scheduler,
            _ if is_among(OTHER_PARTS, own_name) => return,
            _ => return report.problem("Static pods are not imported. Copy those that you need to the new /etc/kubernetes/manifests.", name),
        };
        let words = spec.containers.first().map(|first| [&*first.command, &*first.args].concat());
        let mut flags = skep_foreign_flags::flags(&words.unwrap_or_default());
        flags.retain(|(name, value)| name.starts_with("oidc-") || !is_among(OWN_KEYS, value));
        // The headers of the front proxy belong to its keys.
        let is_own_proxy = !flags.iter().any(|(name, _)| name == "requestheader-client-ca-file");
        flags.retain(|(name, _)| !(is_own_proxy && name.starts_with("requestheader-")));
        let words: Vec<String> = flags.iter().map(|(name, value)| format!("--{name}={value}")).collect();
        let node = format!("Node {}", spec.node_name);
        self.translations.entry(node).or_default().arguments(program, &words);
        self.knows_server |= program == Program::ApiServer;
    }

    /// The settings that the snapshot carries. All other keys are reported, unless they are harmless.
    pub(crate) fn settings(&self, options: &Options, report: &mut Report) -> Settings {
        let mut carried = BTreeMap::new();
        for (origin, translation) in &self.translations {
            for Finding { key, verdict, .. } in translation.findings() {
                match verdict {
                    Verdict::Refused(why) => {
                        report.problem(&format!("{key} is not carried over: {why}."), origin)
                    }
                    Verdict::Differs(how) => report.change(&format!("{key}: {how}."), origin),
                    Verdict::Honoured { .. } | Verdict::Harmless => {}
                }
            }
            for (name, values) in translation.settings() {
                let (Some(key), value) = (skep_settings::find(name), values.join(",")) else { continue };
                if is_among(SETTLED, name) || key.scope != Scope::Fixed && key.default == Some(&value) {
                    continue;
                }
                let place = format!("{origin}: {}", values.join(" "));
                if !key.scope.is_stored() {
                    of_machine(name, &place, report);
                } else if let Err(why) = (options.check_setting)(name, &value) {
                    report.problem(&format!("The setting {name} is not carried over: {why}."), origin);
                } else if *carried.entry(name).or_insert(value.clone()) != value {
                    let text =
                        format!("Servers differ in {name}. To get this value, give it to `skep init`.");
                    report.problem(&text, &place);
                }
            }
        }
        if !self.knows_server {
            let text = "The API does not show the flags of the old servers. Compare them with `skep config`, above all those for \
                        authentication, admission and auditing.";
            if self.is_skep { report.change(text, "") } else { report.problem(text, "") }
        }
        carried
    }
}

/// Reports a setting that only the file of a machine can have.
fn of_machine(name: &str, place: &str, report: &mut Report) {
    let file = "/etc/skep/config.yaml before `skep init` or `skep join`";
    if is_among(OPTIONAL, name) {
        return report.change(&format!("To keep {name}, set it in {file}."), place);
    }
    let copy = if place.contains("/etc/kubernetes/") { ", and move its files" } else { "" };
    report.problem(&format!("A snapshot cannot carry {name}. Set it in {file}{copy}."), place);
}
