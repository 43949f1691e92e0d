//! Pure: finds the settings of ingress-nginx and Traefik in workloads, ConfigMaps, Services and the values of charts.

use super::items;
use super::settings::{Setting, is_among};
use serde_json::Value;
use skep_object::decode::{Format, decode};

/// The label, and its values, by which the charts of ingress-nginx and Traefik mark their objects.
pub(super) const LABEL: &str = "app.kubernetes.io/name";
pub(super) const PROGRAMS: &str = "ingress-nginx,rke2-ingress-nginx,rke2-traefik,traefik";

/// The settings in one object.
pub(super) struct Source {
    /// The kind and name of the object.
    pub(super) object: String,
    /// A part of the controller's name.
    pub(super) program: &'static str,
    pub(super) settings: Vec<Setting>,
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn fields(value: &Value) -> impl Iterator<Item = (&String, &Value)> {
    value.as_object().into_iter().flatten()
}

/// A value as a flag would have it.
fn flat(value: &Value) -> String {
    match value {
        Value::Null | Value::String(_) => text(value).to_owned(),
        Value::Array(all) => Vec::from_iter(all.iter().map(flat)).join(","),
        other => other.to_string(),
    }
}

pub(super) fn full_name(tree: &Value) -> String {
    Vec::from_iter(["namespace", "name"].iter().filter_map(|field| tree["metadata"][field].as_str()))
        .join("/")
}

/// The controller that an image, a command or a chart names.
fn program(name: &Value) -> Option<&'static str> {
    let name = text(name);
    let known = [
        (
            "nginx",
            "*ingress-nginx *ingress-nginx*controller* *nginx-ingress-controller* *ingress-nginx-*.tgz",
        ),
        ("traefik", "*traefik *traefik:* *traefik@* *traefik-*.tgz"),
    ];
    known.into_iter().find(|(_, names)| is_among(names, name) && !name.contains("-crd")).map(|(one, _)| one)
}

fn labelled(tree: &Value) -> Option<&'static str> {
    let labels = &tree["metadata"]["labels"];
    program(&labels[LABEL]).filter(|_| labels["app.kubernetes.io/component"] != "default-backend")
}

fn arguments(container: &Value) -> impl Iterator<Item = &Value> {
    items(&container["command"]).chain(items(&container["args"]))
}

fn runs(container: &Value) -> Option<&'static str> {
    program(&container["image"])
        .or_else(|| program(arguments(container).next().filter(|one| text(one).starts_with('/'))?))
}

impl Source {
    fn new(tree: &Value, program: &'static str) -> Self {
        Source {
            object: format!("{} {}", text(&tree["kind"]), full_name(tree)),
            program,
            settings: Vec::new(),
        }
    }

    fn add(&mut self, name: &str, value: impl Into<String>) {
        self.settings.push(Setting { name: name.to_owned(), value: value.into() });
    }

    fn add_fields(&mut self, prefix: &str, map: &Value) {
        fields(map).for_each(|(key, value)| self.add(&format!("{prefix}{key}"), flat(value)));
    }

    fn add_flags<'a>(&mut self, words: impl Iterator<Item = &'a Value>) {
        let mut words = words.map(text).filter(|word| *word != "--").peekable();
        while let Some(flag) = words.find(|word| word.starts_with('-')) {
            let (name, value) = flag
                .split_once('=')
                .unwrap_or_else(|| (flag, words.next_if(|next| !next.starts_with('-')).unwrap_or("true")));
            self.add(name, value);
        }
    }

    fn add_variables(&mut self, all: &Value) {
        for one in items(all).filter(|one| text(&one["name"]).starts_with("TRAEFIK_")) {
            self.add(text(&one["name"]), one.get("value").map_or("VALUE".to_owned(), flat));
        }
    }

    /// Adds the values of a chart below a path.
    fn add_values(&mut self, path: &str, value: &Value) {
        match path {
            "additionalArguments" | "globalArguments" => self.add_flags(items(value)),
            "env" => self.add_variables(value),
            _ if !value.is_object() => self.add(path, flat(value)),
            "extraArgs" => self.add_fields("--", value),
            "" | "controller" => fields(value).for_each(|(key, value)| self.add_values(key, value)),
            "config" | "service.annotations" => self.add_fields("", value),
            _ => fields(value).for_each(|(key, value)| self.add_values(&format!("{path}.{key}"), value)),
        }
    }

    fn of_workload(tree: &Value) -> Option<Self> {
        let containers = &tree["spec"]["template"]["spec"]["containers"];
        let found = items(containers).find_map(runs);
        let mut source = Source::new(tree, found.or(labelled(tree))?);
        for one in items(containers) {
            if found.is_some() && runs(one).is_none() {
                source.add(&format!("containers.{}", text(&one["name"])), "true");
                continue;
            }
            source.add_flags(arguments(one));
            source.add_variables(&one["env"]);
            source.add("envFrom", flat(&one["envFrom"]));
            // The programs read these files without a flag.
            let mounts = items(&one["volumeMounts"]).map(|mount| text(&mount["mountPath"]));
            mounts
                .filter(|path| is_among("/etc/nginx* /etc/traefik* */traefik.*ml */.config", path))
                .for_each(|path| source.add(path, "true"));
        }
        Some(source)
    }

    /// Reads a chart that k3s, Flux or Argo CD installs.
    fn of_chart(tree: &Value, spec: &Value) -> Option<Self> {
        let names = [
            &spec["chart"]["spec"]["chart"],
            &spec["chart"],
            &spec["chartRef"]["name"],
            &tree["metadata"]["name"],
        ];
        let mut source = Source::new(tree, names.into_iter().find_map(program)?);
        for (key, value) in fields(spec.get("helm").unwrap_or(spec)) {
            if is_among("set values valuescontent valuesobject", key) {
                let decoded = value.as_str().and_then(|text| decode(text.as_bytes(), Format::Yaml).ok());
                let values = decoded.as_ref().map_or(value, |one| &one.value);
                source.add_values(if values.is_object() { "" } else { key }, values);
            } else if is_among("*parameters postrenderers value*", key) {
                source.add(key, flat(value));
            }
        }
        Some(source)
    }
}

/// The objects that may have settings.
#[derive(Default)]
pub(super) struct Sources {
    found: Vec<Source>,
    /// Each controller with its namespace and the labels of its pods.
    pods: Vec<(&'static str, Value, Value)>,
    /// The ConfigMaps that flags of ingress-nginx name, as `NAMESPACE/NAME`.
    pub(super) config_maps: Vec<String>,
    /// The ConfigMaps and Services, whose controller may come later.
    candidates: Vec<Value>,
}

impl Sources {
    pub(super) fn add(&mut self, tree: &Value) {
        let (spec, namespace) = (&tree["spec"], &tree["metadata"]["namespace"]);
        match text(&tree["kind"]) {
            "ConfigMap" | "Service" => self.candidates.push(tree.clone()),
            "HelmChart" | "HelmChartConfig" | "HelmRelease" => {
                self.found.extend(Source::of_chart(tree, spec))
            }
            "Application" => {
                let charts = items(&spec["sources"]).chain([&spec["source"]]);
                self.found.extend(charts.filter_map(|one| Source::of_chart(tree, one)));
            }
            "DaemonSet" | "Deployment" | "StatefulSet" => {
                let Some(source) = Source::of_workload(tree) else { return };
                let flags = source.settings.iter().filter(|one| one.name.ends_with("-configmap"));
                self.config_maps
                    .extend(flags.map(|one| one.value.replace("$(POD_NAMESPACE)", text(namespace))));
                self.pods.push((
                    source.program,
                    namespace.clone(),
                    spec["template"]["metadata"]["labels"].clone(),
                ));
                self.found.push(source);
            }
            _ => {}
        }
    }

    /// The settings of all objects. `is_whole` says that a ConfigMap that was not added does not exist.
    pub(super) fn finish(mut self, is_whole: bool) -> Vec<Source> {
        let mut missing = self.config_maps.clone();
        // A name with a variable may mean any ConfigMap.
        missing.retain(|name| !is_whole || name.contains('$'));
        for tree in &self.candidates {
            let (name, spec, is_service) = (full_name(tree), &tree["spec"], tree["kind"] == "Service");
            let selected = self.pods.iter().find(|(_, namespace, labels)| {
                *namespace == tree["metadata"]["namespace"]
                    && fields(&spec["selector"]).next().is_some()
                    && fields(&spec["selector"]).all(|(key, value)| labels[key] == *value)
            });
            let named = (!is_service && self.config_maps.contains(&name)).then_some("nginx");
            let by_label = labelled(tree).or(program(&spec["selector"][LABEL]));
            let Some(program) = selected.map(|one| one.0).or(named).or(by_label) else { continue };
            let mut source = Source::new(tree, program);
            if is_service {
                source.add_fields("", &tree["metadata"]["annotations"]);
                for key in ["externalIPs", "loadBalancerClass", "loadBalancerIP", "loadBalancerSourceRanges"]
                {
                    source.add(key, flat(&spec[key]));
                }
            } else {
                source.add_fields("", &tree["data"]);
                missing.retain(|one| *one != name);
            }
            self.found.push(source);
        }
        self.found.extend(missing.into_iter().map(|name| Source {
            object: "ConfigMap that was not found".to_owned(),
            program: "nginx",
            settings: vec![Setting { name, value: "true".to_owned() }],
        }));
        self.found
    }
}
