//! Pure: finds the settings of ingress-nginx and Traefik in workloads, ConfigMaps, Services and the values of charts.

use super::settings::{Setting, is_among};
use serde_json::Value;
use skep_object::decode::{Format, decode};
use skep_views::{FromTree, Header, Text, TextMap, views};

/// The label, and its values, by which the charts of ingress-nginx and Traefik mark their objects.
pub(super) const LABEL: &str = "app.kubernetes.io/name";
pub(super) const PROGRAMS: &str = "ingress-nginx,rke2-ingress-nginx,rke2-traefik,traefik";

views! {
    /// A Deployment, a DaemonSet or a StatefulSet.
    struct Workload {
        template: Template = "spec" / "template",
    }

    struct Template {
        labels: TextMap = "metadata" / "labels",
        containers: Box<[Container]> = "spec" / "containers",
    }

    struct Container {
        name: Text = "name",
        image: Text = "image",
        command: Box<[Text]> = "command",
        args: Box<[Text]> = "args",
        env: Box<[Value]> = "env",
        env_from: Box<[Value]> = "envFrom",
        mounts: Box<[Mount]> = "volumeMounts",
    }

    struct Mount {
        path: Text = "mountPath",
    }

    /// A ConfigMap or a Service. The names of its fields are those of settings, and their values may have any type.
    struct Candidate {
        annotations: Value = "metadata" / "annotations",
        data: Value = "data",
        spec: Value = "spec",
    }
}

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

fn items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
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

pub(super) fn full_name(Header { metadata, .. }: &Header) -> String {
    match metadata.namespace.as_str() {
        "" => metadata.name.to_string(),
        namespace => format!("{namespace}/{}", metadata.name),
    }
}

/// The controller that an image, a command or a chart names.
fn program(name: &str) -> Option<&'static str> {
    let known = [
        (
            "nginx",
            "*ingress-nginx *ingress-nginx*controller* *nginx-ingress-controller* *ingress-nginx-*.tgz",
        ),
        ("traefik", "*traefik *traefik:* *traefik@* *traefik-*.tgz"),
    ];
    known.into_iter().find(|(_, names)| is_among(names, name) && !name.contains("-crd")).map(|(one, _)| one)
}

fn labelled(header: &Header) -> Option<&'static str> {
    let labels = &header.metadata.labels;
    program(labels.get(LABEL)?)
        .filter(|_| labels.get("app.kubernetes.io/component") != Some("default-backend"))
}

fn arguments(container: &Container) -> impl Iterator<Item = &str> {
    container.command.iter().chain(&container.args).map(Text::as_str)
}

fn runs(container: &Container) -> Option<&'static str> {
    program(&container.image)
        .or_else(|| program(arguments(container).next().filter(|one| one.starts_with('/'))?))
}

impl Source {
    fn new(header: &Header, program: &'static str) -> Self {
        Source { object: format!("{} {}", header.kind, full_name(header)), program, settings: Vec::new() }
    }

    fn add(&mut self, name: &str, value: impl Into<String>) {
        self.settings.push(Setting { name: name.to_owned(), value: value.into() });
    }

    fn add_fields(&mut self, prefix: &str, map: &Value) {
        fields(map).for_each(|(key, value)| self.add(&format!("{prefix}{key}"), flat(value)));
    }

    fn add_flags<'a>(&mut self, words: impl Iterator<Item = &'a str>) {
        let mut words = words.filter(|word| *word != "--").peekable();
        while let Some(flag) = words.find(|word| word.starts_with('-')) {
            let (name, value) = flag
                .split_once('=')
                .unwrap_or_else(|| (flag, words.next_if(|next| !next.starts_with('-')).unwrap_or("true")));
            self.add(name, value);
        }
    }

    fn add_variables<'a>(&mut self, all: impl Iterator<Item = &'a Value>) {
        for one in all.filter(|one| text(&one["name"]).starts_with("TRAEFIK_")) {
            self.add(text(&one["name"]), one.get("value").map_or("VALUE".to_owned(), flat));
        }
    }

    /// Adds the values of a chart below a path.
    fn add_values(&mut self, path: &str, value: &Value) {
        match path {
            "additionalArguments" | "globalArguments" => self.add_flags(items(value).map(text)),
            "env" => self.add_variables(items(value)),
            _ if !value.is_object() => self.add(path, flat(value)),
            "extraArgs" => self.add_fields("--", value),
            "" | "controller" => fields(value).for_each(|(key, value)| self.add_values(key, value)),
            "config" | "service.annotations" => self.add_fields("", value),
            _ => fields(value).for_each(|(key, value)| self.add_values(&format!("{path}.{key}"), value)),
        }
    }

    fn of_workload(header: &Header, containers: &[Container]) -> Option<Self> {
        let found = containers.iter().find_map(runs);
        let mut source = Source::new(header, found.or(labelled(header))?);
        for one in containers {
            if found.is_some() && runs(one).is_none() {
                source.add(&format!("containers.{}", one.name), "true");
                continue;
            }
            source.add_flags(arguments(one));
            source.add_variables(one.env.iter());
            source.add("envFrom", Vec::from_iter(one.env_from.iter().map(flat)).join(","));
            // The programs read these files without a flag.
            let mounts = one.mounts.iter().map(|mount| mount.path.as_str());
            mounts
                .filter(|path| is_among("/etc/nginx* /etc/traefik* */traefik.*ml */.config", path))
                .for_each(|path| source.add(path, "true"));
        }
        Some(source)
    }

    /// Reads a chart that k3s, Flux or Argo CD installs.
    fn of_chart(header: &Header, spec: &Value) -> Option<Self> {
        let names = [&spec["chart"]["spec"]["chart"], &spec["chart"], &spec["chartRef"]["name"]].map(text);
        let mut source =
            Source::new(header, names.into_iter().chain([&*header.metadata.name]).find_map(program)?);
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
    pods: Vec<(&'static str, Text, TextMap)>,
    /// The ConfigMaps that flags of ingress-nginx name, as `NAMESPACE/NAME`.
    pub(super) config_maps: Vec<String>,
    /// The ConfigMaps and Services, whose controller may come later.
    candidates: Vec<(Header, Candidate)>,
}

impl Sources {
    pub(super) fn add(&mut self, header: &Header, tree: &Value) {
        let (spec, namespace) = (&tree["spec"], &header.metadata.namespace);
        match header.kind.as_str() {
            "ConfigMap" | "Service" => self.candidates.push((header.clone(), Candidate::from_tree(tree))),
            "HelmChart" | "HelmChartConfig" | "HelmRelease" => {
                self.found.extend(Source::of_chart(header, spec))
            }
            "Application" => {
                let charts = items(&spec["sources"]).chain([&spec["source"]]);
                self.found.extend(charts.filter_map(|one| Source::of_chart(header, one)));
            }
            "DaemonSet" | "Deployment" | "StatefulSet" => {
                let Template { labels, containers } = Workload::from_tree(tree).template;
                let Some(source) = Source::of_workload(header, &containers) else { return };
                let flags = source.settings.iter().filter(|one| one.name.ends_with("-configmap"));
                self.config_maps.extend(flags.map(|one| one.value.replace("$(POD_NAMESPACE)", namespace)));
                self.pods.push((source.program, namespace.clone(), labels));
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
        for (header, Candidate { annotations, data, spec }) in &self.candidates {
            let (name, is_service) = (full_name(header), header.kind == "Service");
            let selector = TextMap::from_tree(&spec["selector"]);
            let selected = self.pods.iter().find(|(_, namespace, labels)| {
                *namespace == header.metadata.namespace
                    && !selector.is_empty()
                    && selector.iter().all(|(key, value)| labels.get(key) == Some(value))
            });
            let named = (!is_service && self.config_maps.contains(&name)).then_some("nginx");
            let by_label = labelled(header).or(selector.get(LABEL).and_then(program));
            let Some(program) = selected.map(|one| one.0).or(named).or(by_label) else { continue };
            let mut source = Source::new(header, program);
            if is_service {
                source.add_fields("", annotations);
                for key in ["externalIPs", "loadBalancerClass", "loadBalancerIP", "loadBalancerSourceRanges"]
                {
                    source.add(key, flat(&spec[key]));
                }
            } else {
                source.add_fields("", data);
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
