//! Environment variables of containers: literals, references, Service variables and `$(NAME)` expansion.

use super::env_file;
use super::resources::{milli, units, with_pod_limits};
use k8s_openapi::api::core::v1::{Container, FileKeySelector, Pod, PodSpec, ResourceFieldSelector};
use serde::{Deserialize, Serialize};
use skep_object::scheduling::Quantities;
use std::collections::BTreeMap;

/// Error in a container's environment (`CreateContainerConfigError`).
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EnvError {
    /// The ConfigMap or Secret does not exist.
    #[error("{kind} {name:?} not found")]
    Missing {
        /// `configmap` or `secret`.
        kind: &'static str,
        /// Name of the object.
        name: String,
    },
    /// The object has no such key.
    #[error("couldn't find key {key} in {kind} {namespace}/{name}")]
    NoKey {
        /// `ConfigMap` or `Secret`.
        kind: &'static str,
        /// Namespace of the object.
        namespace: String,
        /// Name of the object.
        name: String,
        /// The missing key.
        key: String,
    },
    /// A `resourceFieldRef` names a container that the pod does not have.
    #[error("container {0} not found")]
    NoContainer(String),
    /// An environment file is invalid.
    #[error("invalid environment file {path:?} in volume {volume:?}: {why}")]
    File {
        /// Name of the volume.
        volume: String,
        /// Path of the file in the volume.
        path: String,
        /// What is wrong.
        why: String,
    },
    /// An environment file has no such variable, or does not exist.
    #[error(
        "environment file {path:?} in volume {volume:?} has no value for {key}: write it before this container starts, such as in an init container"
    )]
    NoValue {
        /// Name of the volume.
        volume: String,
        /// Path of the file in the volume.
        path: String,
        /// The missing variable.
        key: String,
    },
    /// The field path or resource name is not supported.
    #[error("{0}")]
    Unsupported(String),
    /// The variables are too large together.
    #[error(transparent)]
    TooLarge(#[from] TooLarge),
}

/// Size of a [`Budget`] in MiB. Linux starts no program with more than 6 MiB of variables and arguments.
const BUDGET_MIB: usize = 8;
/// Memory for a variable beside its name and value.
const VARIABLE_OVERHEAD: usize = 64;

/// What has exceeded its [`Budget`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{0} would exceed the limit of {BUDGET_MIB} MiB after expansion: use fewer or shorter variables and $(NAME) references"
)]
pub struct TooLarge(&'static str);

/// The fields of a Service that become environment variables.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceView {
    /// Namespace.
    pub namespace: String,
    /// Name.
    pub name: String,
    /// Cluster address.
    pub ip: String,
    /// Ports: name (may be empty), protocol, number.
    pub ports: Vec<(String, String, i32)>,
}

/// Data of ConfigMaps or Secrets by name.
pub type Data = BTreeMap<String, BTreeMap<String, Vec<u8>>>;

/// Sources of values for environment variables.
#[derive(Debug, Clone, Default)]
pub struct Sources {
    /// Existing ConfigMaps.
    pub config_maps: Data,
    /// Existing Secrets.
    pub secrets: Data,
    /// Contents of existing environment files, by the names of their volumes and their paths there.
    pub files: BTreeMap<(String, String), String>,
    /// Services with a cluster IP: at least those of the namespace and the API server's.
    pub services: Vec<ServiceView>,
    /// Pod IPs, the primary first.
    pub pod_ips: Vec<String>,
    /// Node IPs, the primary first.
    pub host_ips: Vec<String>,
    /// What the node has for pods, for a `resourceFieldRef` to a limit that neither the container nor its pod has.
    pub allocatable: Quantities,
}

/// The bytes that expansions may still produce. References multiply: each variable can be twice as long as the one before.
#[derive(Debug, Clone)]
pub struct Budget {
    subject: &'static str,
    left: usize,
}

impl Budget {
    /// A whole budget for something that errors name, such as "the command".
    pub fn of(subject: &'static str) -> Self {
        Budget { subject, left: BUDGET_MIB << 20 }
    }

    fn spend(&mut self, bytes: usize) -> Result<(), TooLarge> {
        self.left = self.left.checked_sub(bytes).ok_or(TooLarge(self.subject))?;
        Ok(())
    }

    /// Expands `$(NAME)` with the first of `vars` that has the name. `$$` stands for `$`; unknown names are left unchanged.
    pub fn expand(&mut self, input: &str, vars: &[&BTreeMap<String, String>]) -> Result<String, TooLarge> {
        self.expand_by(input, |name| vars.iter().find_map(|vars| vars.get(name)))
    }

    /// As [`Budget::expand`], with a function that finds the value for a name.
    pub(super) fn expand_by<'a>(
        &mut self,
        input: &str,
        mut value: impl FnMut(&str) -> Option<&'a String>,
    ) -> Result<String, TooLarge> {
        let mut out = String::new();
        let mut add = |text: &str| self.spend(text.len()).map(|()| out.push_str(text));
        // Known in advance, so that the rest is not searched again for each reference without an end.
        let unclosed = input.rfind(')').map_or(input.len(), |last| input.len() - last - 1);
        let mut rest = input;
        while let Some((before, after)) = rest.split_once('$') {
            add(before)?;
            let reference = after.strip_prefix('(').filter(|tail| tail.len() > unclosed);
            if let Some((name, tail)) = reference.and_then(|tail| tail.split_once(')')) {
                let unchanged = &rest[before.len()..rest.len() - tail.len()];
                add(value(name).map_or(unchanged, String::as_str))?;
                rest = tail;
            } else {
                add("$")?;
                rest = after.strip_prefix('$').unwrap_or(after);
            }
        }
        add(rest)?;
        Ok(out)
    }

    /// Expands the words of a command.
    pub fn expand_all(
        &mut self,
        words: &[String],
        vars: &BTreeMap<String, String>,
    ) -> Result<Vec<String>, TooLarge> {
        words.iter().map(|word| self.expand(word, &[vars])).collect()
    }
}

fn upper(name: &str) -> String {
    name.to_ascii_uppercase().replace('-', "_")
}

fn service_vars(s: &ServiceView, out: &mut BTreeMap<String, String>) {
    let Some((_, _, first)) = s.ports.first() else { return };
    let n = upper(&s.name);
    let host = if s.ip.contains(':') { format!("[{}]", s.ip) } else { s.ip.clone() };
    out.insert(format!("{n}_SERVICE_HOST"), s.ip.clone());
    out.insert(format!("{n}_SERVICE_PORT"), first.to_string());
    for (name, _, port) in &s.ports {
        if !name.is_empty() {
            out.insert(format!("{n}_SERVICE_PORT_{}", upper(name)), port.to_string());
        }
    }
    for (i, (_, protocol, port)) in s.ports.iter().enumerate() {
        let lower = protocol.to_ascii_lowercase();
        let url = format!("{lower}://{host}:{port}");
        if i == 0 {
            out.insert(format!("{n}_PORT"), url.clone());
        }
        let prefix = format!("{n}_PORT_{port}_{}", protocol.to_ascii_uppercase());
        out.insert(prefix.clone(), url);
        out.insert(format!("{prefix}_PROTO"), lower);
        out.insert(format!("{prefix}_PORT"), port.to_string());
        out.insert(format!("{prefix}_ADDR"), s.ip.clone());
    }
}

/// The namespace whose Services become variables of a pod; `None` if the pod asks for none but the API server's.
pub fn service_namespace(pod: &Pod) -> Option<&str> {
    let links = pod.spec.as_ref().and_then(|spec| spec.enable_service_links).unwrap_or(true);
    links.then(|| pod.metadata.namespace.as_deref().unwrap_or_default())
}

/// Service variables for a pod in `namespace`: those of the namespace if `links` is set, and always those of
/// the API server, unless one of the former has its name.
pub fn service_env(services: &[ServiceView], namespace: &str, links: bool) -> BTreeMap<String, String> {
    let mut out = BTreeMap::new();
    let of_server = services.iter().filter(|s| s.name == "kubernetes" && s.namespace == "default");
    let own = services.iter().filter(|s| links && s.namespace == namespace);
    let by_name: BTreeMap<&String, &ServiceView> = of_server.chain(own).map(|s| (&s.name, s)).collect();
    for s in by_name.values() {
        service_vars(s, &mut out);
    }
    out
}

/// Value of a downward API field for variables and files; `None` if the path is not supported.
pub fn field(pod: &Pod, path: &str, src: &Sources) -> Option<String> {
    let spec = pod.spec.as_ref();
    let status = pod.status.as_ref();
    let m = &pod.metadata;
    let own = |s: Option<&String>| Some(s.cloned().unwrap_or_default());
    if let Some((map, key)) = path.strip_suffix("']").and_then(|p| p.split_once("['")) {
        let map = match map {
            "metadata.labels" => m.labels.as_ref(),
            "metadata.annotations" => m.annotations.as_ref(),
            _ => return None,
        };
        return Some(map.and_then(|x| x.get(key)).cloned().unwrap_or_default());
    }
    let listed = |map: Option<&BTreeMap<String, String>>| {
        let lines: Vec<String> =
            map.into_iter().flatten().map(|(k, v)| format!("{k}={}", skep_object::go::quote(v))).collect();
        Some(lines.join("\n"))
    };
    match path {
        "metadata.name" => own(m.name.as_ref()),
        "metadata.namespace" => own(m.namespace.as_ref()),
        "metadata.uid" => own(m.uid.as_ref()),
        "metadata.labels" => listed(m.labels.as_ref()),
        "metadata.annotations" => listed(m.annotations.as_ref()),
        // The API still accepts the former name.
        "spec.nodeName" | "spec.host" => own(spec.and_then(|s| s.node_name.as_ref())),
        "spec.serviceAccountName" => own(spec.and_then(|s| s.service_account_name.as_ref())),
        "status.phase" => own(status.and_then(|s| s.phase.as_ref())),
        "status.hostIP" => Some(src.host_ips.first().cloned().unwrap_or_default()),
        "status.hostIPs" => Some(src.host_ips.join(",")),
        "status.podIP" => Some(src.pod_ips.first().cloned().unwrap_or_default()),
        "status.podIPs" => Some(src.pod_ips.join(",")),
        _ => None,
    }
}

/// Value of a `resourceFieldRef` in a variable of the container `own`, or in a volume.
pub fn resource(
    pod: &Pod,
    own: Option<&Container>,
    r: &ResourceFieldSelector,
    src: &Sources,
) -> Result<String, EnvError> {
    let name = r.container_name.as_deref().unwrap_or_default();
    let mut all = pod.spec.iter().flat_map(|s| s.containers.iter().chain(s.init_containers.iter().flatten()));
    let c = if name.is_empty() { own } else { all.find(|c| c.name == name) };
    let (spec, c) = pod.spec.as_ref().zip(c).ok_or_else(|| EnvError::NoContainer(name.to_owned()))?;
    let divisor = r.divisor.as_ref().and_then(milli).unwrap_or(0);
    amount(spec, c, &r.resource, divisor, src)
        .ok_or_else(|| EnvError::Unsupported(format!("unsupported container resource: {}", r.resource)))
}

/// A resource of a container, such as `limits.cpu`, in units of the divisor.
fn amount(spec: &PodSpec, c: &Container, resource: &str, divisor: i64, src: &Sources) -> Option<String> {
    let (kind, what) = resource.split_once('.')?;
    let r = with_pod_limits(spec, c);
    let list = match kind {
        "limits" => r.limits.as_ref(),
        "requests" => r.requests.as_ref(),
        _ => return None,
    };
    // A limit of zero is none.
    let found = list.and_then(|l| l.get(what)).filter(|q| kind != "limits" || units(q) != Some(0));
    // The divisor is in thousandths, and so are the quantities; the quotient is rounded up.
    let of_node = || i128::from(src.allocatable.get(what).copied().unwrap_or(0));
    let value = match (what, found) {
        ("cpu", Some(q)) => i128::from(milli(q)?),
        ("cpu", None) if kind == "limits" => of_node(),
        (_, Some(q)) => i128::from(units(q)?) * 1000,
        ("memory" | "ephemeral-storage", None) if kind == "limits" => of_node() * 1000,
        (_, None) => 0,
    };
    let d = i128::from(if divisor <= 0 { 1000 } else { divisor });
    Some((value / d + i128::from(value % d != 0)).to_string())
}

/// The variable to which a `fileKeyRef` refers; `None` if there is none, and that is allowed.
fn of_file(r: &FileKeySelector, src: &Sources) -> Result<Option<String>, EnvError> {
    let (volume, path) = (r.volume_name.clone(), r.path.clone());
    let file = (volume.clone(), path.clone());
    let contents = src.files.get(&file).map_or("", String::as_str);
    match env_file::find(contents, &r.key) {
        Ok(None) if r.optional != Some(true) => Err(EnvError::NoValue { volume, path, key: r.key.clone() }),
        Ok(value) => Ok(value),
        Err(why) => Err(EnvError::File { volume, path, why }),
    }
}

/// A value as the container gets it. The kubelet passes on any bytes, and the runtime replaces each one that is not UTF-8.
fn text(raw: &[u8]) -> String {
    let mut out = String::new();
    for chunk in raw.utf8_chunks() {
        out.push_str(chunk.valid());
        out.extend(chunk.invalid().iter().map(|_| char::REPLACEMENT_CHARACTER));
    }
    out
}

/// All environment variables of a container, in order: Service variables, `envFrom`, `env`.
pub fn build(pod: &Pod, c: &Container, src: &Sources) -> Result<Vec<(String, String)>, EnvError> {
    let namespace = pod.metadata.namespace.clone().unwrap_or_default();
    let mut service = service_env(&src.services, &namespace, service_namespace(pod).is_some());
    let mut order: Vec<String> = Vec::new();
    let mut vars: BTreeMap<String, String> = BTreeMap::new();
    let mut budget = Budget::of("the environment variables");
    // Values from other objects count, too: many variables can have the same large one.
    let mut put = |budget: &mut Budget, vars: &mut BTreeMap<String, String>, k: String, v: String| {
        budget.spend(k.len() + v.len() + VARIABLE_OVERHEAD)?;
        if vars.insert(k.clone(), v).is_none() {
            order.push(k);
        }
        Ok::<_, TooLarge>(())
    };
    for from in c.env_from.iter().flatten() {
        let prefix = from.prefix.clone().unwrap_or_default();
        let picked = if let Some(r) = &from.config_map_ref {
            Some(("configmap", r.name.clone(), r.optional, &src.config_maps))
        } else {
            from.secret_ref.as_ref().map(|r| ("secret", r.name.clone(), r.optional, &src.secrets))
        };
        let Some((kind, name, optional, data)) = picked else { continue };
        match data.get(&name) {
            None if optional == Some(true) => {}
            None => return Err(EnvError::Missing { kind, name }),
            Some(map) => {
                for (k, v) in map {
                    put(&mut budget, &mut vars, format!("{prefix}{k}"), text(v))?;
                }
            }
        }
    }
    for e in c.env.iter().flatten() {
        let value = match (&e.value_from, &e.value) {
            (Some(from), _) => {
                if let Some(f) = &from.field_ref {
                    field(pod, &f.field_path, src).ok_or_else(|| {
                        EnvError::Unsupported(format!("unsupported pod field path: {}", f.field_path))
                    })?
                } else if let Some(r) = &from.resource_field_ref {
                    resource(pod, Some(c), r, src)?
                } else if let Some(r) = &from.file_key_ref {
                    match of_file(r, src)? {
                        Some(value) => value,
                        None => continue,
                    }
                } else {
                    let (low, kind, name, key, optional, data) = if let Some(r) = &from.config_map_key_ref {
                        ("configmap", "ConfigMap", &r.name, &r.key, r.optional, &src.config_maps)
                    } else if let Some(r) = &from.secret_key_ref {
                        ("secret", "Secret", &r.name, &r.key, r.optional, &src.secrets)
                    } else {
                        continue;
                    };
                    let optional = optional == Some(true);
                    match data.get(name).map(|m| m.get(key)) {
                        Some(Some(v)) => text(v),
                        _ if optional => continue,
                        None => return Err(EnvError::Missing { kind: low, name: name.clone() }),
                        Some(None) => {
                            return Err(EnvError::NoKey {
                                kind,
                                namespace,
                                name: name.clone(),
                                key: key.clone(),
                            });
                        }
                    }
                }
            }
            // With a copy of the budget, because the value is counted below.
            (None, Some(v)) => budget.clone().expand(v, &[&vars, &service])?,
            (None, None) => String::new(),
        };
        put(&mut budget, &mut vars, e.name.clone(), value)?;
    }
    service.retain(|k, _| !vars.contains_key(k));
    let mut out: Vec<(String, String)> = service.into_iter().collect();
    out.extend(order.into_iter().map(|k| {
        let v = vars.get(&k).cloned().unwrap_or_default();
        (k, v)
    }));
    Ok(out)
}
