//! Decides what becomes of each object; pure.

use crate::network::Network;
use crate::source::{Form, Kind};
use crate::{Report, add_ons, limits};
use anyhow::{Context, Result};
use bytes::Bytes;
use serde_json::{Value, json};
use skep_api::schema::{drop_unavailable, forget_empty_lists};
use skep_api::{FieldValidation, Resource, ResourceTable};
use skep_object::decode::{MAX_LEVELS, levels};
use skep_object::json::{annotation, list, text};
use skep_object::well_known::PROVISIONED_BY;
use skep_object::{GroupResource, GroupVersionKind, Object, Status, local_volumes, token_secret};
use skep_registry::cache::store_key;
use std::collections::HashSet;

const LOCAL_PATH: &str = "rancher.io/local-path";
/// Beginnings of the annotations, taints and finalizers of a node that belong to the old cluster's programs.
const OF_OLD_NODE: [&str; 12] = [
    "alpha.kubernetes.io/",
    "csi.volume.kubernetes.io/",
    "etcd.k3s.cattle.io/",
    "flannel.alpha.coreos.com/",
    "k3s.io/",
    "kubeadm.alpha.kubernetes.io/",
    "network.cilium.io/",
    "node.cilium.io/",
    "node.kubernetes.io/",
    "projectcalico.org/",
    "skep.dev/",
    "wrangler.cattle.io/",
];

/// A key of the store, and its value.
pub(crate) type Record = (Bytes, Bytes);

/// An object that is kept and has owners.
struct Dependent {
    key: Bytes,
    name: String,
    owners: Vec<String>,
}

/// The state of an import.
pub(crate) struct Plan {
    pub(crate) report: Report,
    table: ResourceTable,
    network: Network,
    /// Whether the old cluster has k3s' load balancer.
    has_service_lb: bool,
    /// UIDs of the objects that are kept.
    kept: HashSet<String>,
    /// UIDs of the objects of add-ons that Skep replaces.
    replaced: HashSet<String>,
    dependents: Vec<Dependent>,
    /// The resources of all definitions so far.
    defined: HashSet<GroupResource>,
    /// Those among them that are still to be read.
    new_kinds: Vec<Kind>,
}

fn remove(object: &mut Value, parent: &str, keys: &[&str]) {
    if let Some(map) = object.pointer_mut(parent).and_then(Value::as_object_mut) {
        map.retain(|key, _| !keys.contains(&key.as_str()));
    }
}

/// Removes the keys of a map, or the items of a list, whose names begin in one of these ways.
fn remove_beginning(object: &mut Value, path: &str, starts: &[&str]) {
    let stays = |name: &str| !starts.iter().any(|start| name.starts_with(start));
    match object.pointer_mut(path) {
        Some(Value::Object(map)) => map.retain(|key, _| stays(key)),
        Some(Value::Array(items)) => items.retain(|item| stays(item.as_str().unwrap_or(text(item, "key")))),
        _ => {}
    }
}

/// Gives an object the form in which Skep stores it. Returns a message for each field that Skep does not know.
fn normalize(row: &Resource, object: &mut Value) -> Result<Vec<String>, Status> {
    let mut unknown = row.check(object, &[], FieldValidation::Warn)?;
    let checked = object.clone();
    drop_unavailable(row.schema()?, object, None, u8::MAX);
    if *object != checked {
        unknown.push("unknown field of a feature gate that is off by default".into());
    }
    row.apply_defaults(object)?;
    row.strategy.default(object);
    forget_empty_lists(row.schema()?, object);
    Ok(unknown)
}

/// A path without the positions in its lists.
fn without_positions(path: &str) -> String {
    let mut parts = path.split('[');
    let first = parts.next().unwrap_or_default();
    parts.fold(first.to_owned(), |all, part| all + part.split_once(']').map_or(part, |(_, rest)| rest))
}

impl Plan {
    pub(crate) fn new(version: &str) -> Plan {
        let mut report = Report::default();
        version.clone_into(&mut report.version);
        let (network, kept, replaced, dependents, defined, new_kinds) = Default::default();
        let table = skep_kinds::table();
        Plan { report, table, network, has_service_lb: false, kept, replaced, dependents, defined, new_kinds }
    }

    /// The custom kinds that were defined since the last call.
    pub(crate) fn new_kinds(&mut self) -> Vec<Kind> {
        std::mem::take(&mut self.new_kinds)
    }

    /// Whether a kind has to be read. A custom one is read in the version that its definition says.
    pub(crate) fn reads(&self, kind: &Kind) -> bool {
        !matches!(kind.form, Form::Unknown) || !self.defined.contains(&kind.resource())
    }

    /// The records for an object in the new store; none if it is left out.
    pub(crate) async fn take(&mut self, kind: &Kind, mut object: Value) -> Result<Vec<Record>> {
        let [namespace, own_name, uid] =
            ["namespace", "name", "uid"].map(|key| text(&object["metadata"], key).to_owned());
        let name =
            format!("{} {namespace}{}{own_name}", kind.gvk.kind, if namespace.is_empty() { "" } else { "/" });
        let is_kept = match &kind.form {
            _ if levels(&object) > MAX_LEVELS - 3 => {
                self.report.problem("These objects are nested too deeply for Skep, and are left out.", &name);
                false
            }
            Form::BuiltIn(row) => self.built_in(row, &mut object, &name),
            Form::Custom => {
                limits::of_custom(&kind.gvk.group, &object, &name, &mut self.report);
                remove_beginning(
                    &mut object,
                    "/metadata/finalizers",
                    &["wrangler.cattle.io/on-helm-chart-remove", "wrangler.cattle.io/helm-controller"],
                );
                true
            }
            Form::Unknown => {
                let text = format!(
                    "Skep does not have {} in {}. These objects are left out.",
                    kind.plural,
                    kind.gvk.api_version()
                );
                self.report.problem(&text, &name);
                false
            }
        };
        if !is_kept {
            self.report.left_out += 1;
            return Ok(Vec::new());
        }
        let (mut resource, mut records) = (kind.resource(), Vec::new());
        if let Form::BuiltIn(row) = &kind.form {
            resource = row.stored_in();
            if let Some(stored) = &row.stored {
                object = stored
                    .convert
                    .to_stored(vec![object])
                    .await?
                    .pop()
                    .context("a conversion returned nothing")?;
            }
            if row.gvk.kind == "Service" {
                records = skep_apiserver::alloc::records_of(&object)?;
            }
        }
        let key = Bytes::from(store_key(&resource, &namespace, &own_name));
        // What belongs to a pod ends with it, as at any restart.
        let owners = list(&object, "/metadata/ownerReferences").iter().filter(|owner| owner["kind"] != "Pod");
        let owners: Vec<String> = owners.map(|owner| text(owner, "uid").to_owned()).collect();
        records.push((key.clone(), Object::canonical(object).with_context(|| name.clone())?));
        self.dependents.extend((!owners.is_empty()).then_some(Dependent { key, name, owners }));
        self.kept.insert(uid);
        self.report.kept += 1;
        Ok(records)
    }

    /// Adapts an object of a built-in kind. Returns whether it is kept.
    fn built_in(&mut self, row: &Resource, object: &mut Value, name: &str) -> bool {
        self.network.see(object);
        let replacement = add_ons::replacement(object);
        let owners = list(object, "/metadata/ownerReferences");
        let is_part = matches!(&*row.gvk.kind, "ReplicaSet" | "ControllerRevision")
            && owners.iter().any(|owner| self.replaced.contains(text(owner, "uid")));
        if replacement.is_some() || is_part {
            self.replaced.insert(text(object, "/metadata/uid").to_owned());
            self.has_service_lb |= replacement == Some(add_ons::SERVICE_LB);
            replacement.filter(|_| row.gvk.group == "apps").inspect(|text| self.report.change(text, name));
            return false;
        }
        let is_made_anew = add_ons::is_made_anew(object);
        if row.gvk.kind == "CustomResourceDefinition" && !self.define(object, is_made_anew, name)
            || is_made_anew
            || !self.adapt(object, name)
        {
            return false;
        }
        let unknown = match normalize(row, object) {
            Ok(unknown) => unknown,
            Err(_) => {
                self.report.problem(
                    "These objects have a field of another type than Skep expects, and are left out.",
                    name,
                );
                return false;
            }
        };
        for field in
            unknown.iter().map(|message| without_positions(message.trim_start_matches("unknown field ")))
        {
            self.report.problem(&format!("Skep does not have the field {field}. It is left out."), name);
        }
        for error in row.strategy.validate(object) {
            let field = without_positions(error.path.as_str());
            self.report.problem(
                &format!("These objects are kept, but Skep would refuse new ones with their {field}."),
                name,
            );
        }
        limits::of_built_in(object, name, &mut self.report);
        true
    }

    /// Notes the kind of a definition. Returns whether Skep needs the definition, since it does not have that kind itself.
    fn define(&mut self, definition: &mut Value, is_left_out: bool, name: &str) -> bool {
        let [group, plural, kind] = ["group", "names/plural", "names/kind"]
            .map(|path| text(definition, &format!("/spec/{path}")).to_owned());
        let resource = GroupResource::new(group.clone(), plural.clone());
        if self.table.rows().any(|row| row.group_resource() == resource) {
            return false;
        }
        self.defined.insert(resource);
        let is_established = list(definition, "/status/conditions")
            .iter()
            .any(|one| one["type"] == "Established" && one["status"] == "True");
        if is_left_out || !is_established {
            return true;
        }
        // The storage version needs no conversion.
        let served = list(definition, "/spec/versions").iter().filter(|version| version["served"] == true);
        let Some(version) =
            served.max_by_key(|version| version["storage"] == true).map(|version| version["name"].clone())
        else {
            self.report.problem(
                "These definitions serve no version, so their objects cannot be read. Serve one.",
                name,
            );
            return true;
        };
        let gvk = GroupVersionKind::new(group, text(&version, "").to_owned(), kind);
        self.new_kinds.push(Kind { gvk, plural, form: Form::Custom });
        if let Some(stored) =
            definition["status"]["storedVersions"].as_array_mut().filter(|stored| !stored.contains(&version))
        {
            stored.push(version);
        }
        true
    }

    /// Changes what refers to the old cluster's programs. Returns whether the object is kept.
    fn adapt(&mut self, object: &mut Value, name: &str) -> bool {
        let owner =
            list(object, "/metadata/ownerReferences").iter().find(|owner| owner["controller"] == true);
        let owner = owner
            .map(|owner| format!("{}/{}", text(owner, "apiVersion"), text(owner, "kind")))
            .unwrap_or_default();
        match &*text(object, "kind").to_owned() {
            "Pod" if !matches!(text(object, "/status/phase"), "Succeeded" | "Failed") => {
                if object["spec"]["restartPolicy"] != "Always" {
                    self.report.change("These pods have not finished, and start from the beginning.", name);
                }
                object["status"] = json!({"phase": "Pending", "qosClass": object["status"]["qosClass"]});
                return owner != "batch/v1/Job";
            }
            // It keeps its labels and taints, and gets the rest from its new agent.
            "Node" => {
                remove(object, "", &["status"]);
                remove(object, "/metadata", &["managedFields"]);
                remove(object, "/spec", &["podCIDR", "podCIDRs"]);
                if text(object, "/spec/providerID").starts_with("k3s://") {
                    remove(object, "/spec", &["providerID"]);
                }
                for path in ["/metadata/annotations", "/metadata/finalizers", "/spec/taints"] {
                    remove_beginning(object, path, &OF_OLD_NODE);
                }
            }
            "Secret" if object["type"] == token_secret::TYPE => {
                remove(object, "/data", &["token", "ca.crt"]);
                self.report.change(
                    "These Secrets get new tokens. Replace the copies that are used outside the cluster.",
                    name,
                );
            }
            "Service" if self.has_service_lb && object["spec"]["loadBalancerClass"].is_null() => {
                remove(object, "/status/loadBalancer", &["ingress"]);
                remove_beginning(
                    object,
                    "/metadata/finalizers",
                    &["service.kubernetes.io/load-balancer-cleanup"],
                );
            }
            "StorageClass" if object["provisioner"] == LOCAL_PATH => {
                (object["provisioner"], object["volumeBindingMode"]) =
                    (local_volumes::PROVISIONER.into(), "WaitForFirstConsumer".into());
                remove(object, "", &["parameters"]);
                self.report.change("New volumes of these classes are Skep's local volumes.", name);
            }
            "PersistentVolume" if annotation(object, PROVISIONED_BY) == Some(LOCAL_PATH) => {
                object["spec"]["persistentVolumeReclaimPolicy"] = "Retain".into();
                // A directory that is absent must not be replaced by an empty one.
                if object["spec"]["hostPath"].is_object() {
                    object["spec"]["hostPath"]["type"] = "Directory".into();
                }
                let text = "These volumes stay in their directories, also after their claims are deleted. Do not run \
                            k3s-uninstall.sh, which deletes these directories.";
                self.report.change(text, name);
            }
            "PersistentVolumeClaim" if object["spec"]["volumeName"].is_null() => {
                if let Some(annotations) =
                    object.pointer_mut("/metadata/annotations").and_then(Value::as_object_mut)
                {
                    annotations.retain(|_, provisioner| provisioner != LOCAL_PATH);
                }
            }
            // Controllers compare its template with that of its owner, which is normalized. A difference would start a rollout.
            "ControllerRevision"
                if owner.starts_with("apps/v1/") && object["data"]["spec"]["template"].is_object() =>
            {
                let kind =
                    GroupVersionKind::new("apps", "v1", owner.trim_start_matches("apps/v1/").to_owned());
                let mut alone = object["data"].clone();
                if self.table.by_kind(&kind).is_some_and(|row| normalize(row, &mut alone).is_ok()) {
                    alone["spec"]["template"]["$patch"] = "replace".into();
                    object["data"]["spec"]["template"] = alone["spec"]["template"].take();
                }
            }
            _ => {}
        }
        true
    }

    /// The keys of the objects with owners that are not kept, each with the UIDs of these. The garbage collector would delete them.
    pub(crate) fn orphans(&mut self) -> Vec<(Bytes, Vec<String>)> {
        let mut orphans = Vec::new();
        for Dependent { key, name, mut owners } in std::mem::take(&mut self.dependents) {
            owners.retain(|uid| !self.kept.contains(uid));
            if !owners.is_empty() {
                self.report.change("These objects are kept without their owners, which are left out.", &name);
                orphans.push((key, owners));
            }
        }
        orphans
    }

    /// The ConfigMap from which `skep init --from` takes the settings of the cluster.
    pub(crate) fn settings(&mut self, now: jiff::Timestamp) -> Result<Record> {
        let mut settings = self.network.settings();
        settings.extend(self.has_service_lb.then(|| ("load-balancer", "nodes".to_owned())));
        let first = settings.get("service-cluster-ip-range").and_then(|ranges| ranges.split(',').next());
        if let Some(range) = first.filter(|range| range.contains(':')) {
            self.report.problem("Skep needs IPv4 as the first address family of Services.", range);
        }
        let (namespace, name, now) = ("kube-system", "skep-config", skep_object::time::rfc3339(now));
        let metadata = json!({"namespace": namespace, "name": name, "uid": uuid::Uuid::new_v4().to_string(), "creationTimestamp": now});
        let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": settings});
        self.report.settings = settings;
        Ok((
            store_key(&GroupResource::new("", "configmaps"), namespace, name).into(),
            Object::canonical(map)?,
        ))
    }
}
