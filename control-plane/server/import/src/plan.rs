//! Decides what becomes of each object; pure.

use crate::add_ons::is_among;
use crate::flags::Flags;
use crate::network::Network;
use crate::report::name_of;
use crate::source::{Form, Kind};
use crate::views::SourceObject;
use crate::{Options, Record, Report, Settings, add_ons, balancers, limits, policies};
use anyhow::{Context, Result};
use bytes::Bytes;
use serde_json::{Value, json};
use skep_api::schema::{drop_unavailable, forget_empty_lists};
use skep_api::{FieldValidation, Resource, ResourceTable};
use skep_object::decode::{MAX_LEVELS, levels};
use skep_object::json::text;
use skep_object::taint::Taint;
use skep_object::well_known::{EXCLUDE_FROM_LOAD_BALANCERS as EXCLUDED, PROVISIONED_BY};
use skep_object::{GroupResource, GroupVersionKind, Object, Status, local_volumes, token_secret};
use skep_registry::cache::store_key;
use skep_settings::{default_of, pod_network};
use skep_views::extensions::Definition;
use skep_views::node::NodeSpec;
use skep_views::service::ServiceSpec;
use skep_views::storage::ClaimSpec;
use skep_views::{FromTree, Header, Pod, Secret, StorageClass, Text, VolumeDetails, pod_details};
use std::collections::HashSet;

const LOCAL_PATH: &str = "rancher.io/local-path";
/// The annotations, taints and finalizers of a node that belong to the old cluster's programs, and to its pod network.
const OF_OLD_NODE: &str = "alpha.kubernetes.io/* csi.volume.kubernetes.io/* etcd.*.cattle.io/* k3s.io/* kubeadm.alpha.kubernetes.io/* \
                           node.kubernetes.io/* rke2.io/* skep.dev/* wrangler.cattle.io/*";
const OF_OLD_NETWORK: &str = "flannel.alpha.coreos.com/* *.cilium.io/* node.antrea.io/* projectcalico.org/*";
/// The taints that ServiceLB tolerates.
const TOLERATED: &str =
    "node-role.kubernetes.io/control-plane node-role.kubernetes.io/master CriticalAddonsOnly";
/// The finalizers of k3s' controller for HelmCharts.
const OF_HELM: &str = "wrangler.cattle.io/on-helm-chart-remove wrangler.cattle.io/helm-controller*";
/// If any node has this label, ServiceLB uses only those with the value `true`.
const ENABLE_LB: &str = "svccontroller.k3s.cattle.io/enablelb";

/// An object that is kept and has owners.
struct Dependent {
    key: Bytes,
    name: String,
    owners: Vec<String>,
}

/// The state of an import.
#[derive(Default)]
pub(crate) struct Plan {
    pub(crate) report: Report,
    table: ResourceTable,
    network: Network,
    keep_network: bool,
    flags: Flags,
    /// What replaces the add-ons that are left out.
    add_ons: HashSet<&'static str>,
    /// The objects on which the load balancers depend, as they are stored.
    for_translation: Vec<SourceObject>,
    /// The volumes of claims that were deleted.
    endangered: HashSet<String>,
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

/// Removes the keys of a map, or the items of a list, whose names match one of these patterns.
fn remove(object: &mut Value, path: &str, patterns: &str) {
    let stays = |name: &str| !is_among(patterns, name);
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
    pub(crate) fn new(version: &str, keep_network: bool) -> Plan {
        let mut report = Report::default();
        version.clone_into(&mut report.version);
        Plan { report, table: skep_kinds::table(), keep_network, ..Plan::default() }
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
    pub(crate) async fn take(&mut self, kind: &Kind, object: Value) -> Result<Vec<Record>> {
        let mut object = SourceObject::new(object);
        let (name, replaces_network) = (name_of(&object), !self.keep_network);
        self.network.see_plugin(&object);
        let is_kept = match &kind.form {
            _ if levels(&object.tree) > MAX_LEVELS - 3 => {
                self.report.problem("These objects are nested too deeply for Skep, and are left out.", &name);
                false
            }
            Form::BuiltIn(row) => self.built_in(row, &mut object, &name),
            Form::Custom => {
                let gone = [replaces_network, self.add_ons.contains(add_ons::METALLB)];
                // Nothing would remove them.
                if limits::is_abandoned(&kind.gvk.group, &object, gone, &mut self.report) {
                    remove(&mut object.tree, "/metadata", "finalizers");
                }
                remove(&mut object.tree, "/metadata/finalizers", OF_HELM);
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
        if replaces_network {
            limits::without_network(&object, &name, &mut self.report);
        }
        if balancers::needs(&object) || policies::needs(&object) {
            self.for_translation.push(SourceObject::new(object.tree.clone()));
        }
        let (mut resource, mut records, mut tree) = (kind.resource(), Vec::new(), object.tree.take());
        if let Form::BuiltIn(row) = &kind.form {
            resource = row.stored_in();
            if let Some(stored) = &row.stored {
                tree = stored
                    .convert
                    .to_stored(vec![tree])
                    .await?
                    .pop()
                    .context("a conversion returned nothing")?;
            }
            if row.gvk.kind == "Service" {
                records = skep_apiserver::alloc::records_of(&tree)?;
            }
        }
        let key = Bytes::from(store_key(&resource, object.namespace(), object.name()));
        // What belongs to a pod ends with it, as at any restart.
        let owners = object.owners().filter(|owner| owner.kind != "Pod");
        let owners: Vec<String> = owners.map(|owner| owner.uid.to_string()).collect();
        records.push((key.clone(), Object::canonical(tree).with_context(|| name.clone())?));
        self.dependents.extend((!owners.is_empty()).then_some(Dependent { key, name, owners }));
        self.kept.insert(object.metadata.uid.to_string());
        self.report.kept += 1;
        Ok(records)
    }

    /// Adapts an object of a built-in kind. Returns whether it is kept.
    fn built_in(&mut self, row: &Resource, object: &mut SourceObject, name: &str) -> bool {
        self.network.see(object);
        self.flags.see(object, name, &mut self.report);
        let mut replacement = add_ons::replacement(object);
        if self.keep_network {
            let is_network = replacement.take_if(|by| [add_ons::NETWORK, add_ons::METALLB].contains(by))
                == Some(add_ons::NETWORK);
            if is_network || limits::writes_cni(object) {
                self.network.has_plugin |= row.gvk.kind == "DaemonSet";
                limits::of_kept_plugin(object, name, &mut self.report);
            }
        }
        let is_part = matches!(&*row.gvk.kind, "ReplicaSet" | "ControllerRevision")
            && object.owners().any(|owner| self.replaced.contains(&*owner.uid));
        if replacement.is_some() || is_part {
            self.replaced.insert(object.metadata.uid.to_string());
            self.add_ons.extend(replacement.filter(|_| row.gvk.group == "apps"));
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
        let unknown = match normalize(row, &mut object.tree) {
            Ok(unknown) => unknown,
            Err(_) => {
                let text = "These objects have a field of another type than Skep expects, and are left out.";
                self.report.problem(text, name);
                return false;
            }
        };
        for field in
            unknown.iter().map(|message| without_positions(message.trim_start_matches("unknown field ")))
        {
            self.report.problem(&format!("Skep does not have the field {field}. It is left out."), name);
        }
        for error in row.strategy.validate(&object.tree) {
            let field = without_positions(error.path.as_str());
            let text = format!("These objects are kept, but Skep would refuse new ones with their {field}.");
            self.report.problem(&text, name);
        }
        limits::of_built_in(object, name, &mut self.report);
        true
    }

    /// Notes the kind of a definition. Returns whether Skep needs the definition, since it does not have that kind itself.
    fn define(&mut self, definition: &mut SourceObject, is_left_out: bool, name: &str) -> bool {
        let Definition { spec, conditions, .. } = definition.read();
        let [group, plural, kind] = [&spec.group, &spec.names.plural, &spec.names.kind].map(Text::to_string);
        let resource = GroupResource::new(group.clone(), plural.clone());
        if self.table.rows().any(|row| row.group_resource() == resource) {
            return false;
        }
        self.defined.insert(resource);
        if is_left_out || !conditions.iter().any(|one| one.affirms("Established")) {
            return true;
        }
        // The storage version needs no conversion.
        let Some(version) = spec.versions.iter().filter(|one| one.served).max_by_key(|one| one.storage)
        else {
            let text = "These definitions serve no version, so their objects cannot be read. Serve one.";
            self.report.problem(text, name);
            return true;
        };
        let gvk = GroupVersionKind::new(group, version.name.clone(), kind);
        self.new_kinds.push(Kind { gvk, plural, form: Form::Custom });
        let version = json!(version.name);
        if let Some(stored) = definition.tree["status"]["storedVersions"]
            .as_array_mut()
            .filter(|stored| !stored.contains(&version))
        {
            stored.push(version);
        }
        true
    }

    /// Changes what refers to the old cluster's programs. Returns whether the object is kept.
    fn adapt(&mut self, object: &mut SourceObject, name: &str) -> bool {
        let owner = object.controller().map(|owner| format!("{}/{}", owner.api_version, owner.kind));
        let (kind, owner) = (object.kind.clone(), owner.unwrap_or_default());
        match &*kind {
            "Pod" if !object.read::<Pod>().is_finished() => {
                if object.spec::<pod_details::Spec>().restart_policy != "Always" {
                    self.report.change("These pods have not finished, and start from the beginning.", name);
                }
                object.tree["status"] =
                    json!({"phase": "Pending", "qosClass": object.tree["status"]["qosClass"]});
                return owner != "batch/v1/Job";
            }
            // It keeps its labels and taints, and gets the rest from its new agent.
            "Node" => {
                remove(&mut object.tree, "", "status");
                remove(&mut object.tree, "/metadata", "managedFields");
                if object.spec::<NodeSpec>().provider_id.starts_with("k3s://") {
                    remove(&mut object.tree, "/spec", "providerID");
                }
                for path in ["/metadata/annotations", "/metadata/finalizers", "/spec/taints"] {
                    remove(&mut object.tree, path, OF_OLD_NODE);
                    if !self.keep_network {
                        remove(&mut object.tree, path, OF_OLD_NETWORK);
                        remove(&mut object.tree, "/spec", "podCIDR podCIDRs");
                    }
                }
            }
            "Secret" if object.read::<Secret>().kind == token_secret::TYPE => {
                remove(&mut object.tree, "/data", "token ca.crt");
                let text =
                    "These Secrets get new tokens. Replace the copies that are used outside the cluster.";
                self.report.change(text, name);
            }
            "Service"
                if self.add_ons.contains(add_ons::SERVICE_LB)
                    && object.spec::<ServiceSpec>().class.is_none() =>
            {
                remove(&mut object.tree, "/status/loadBalancer", "ingress");
                remove(
                    &mut object.tree,
                    "/metadata/finalizers",
                    "service.kubernetes.io/load-balancer-cleanup",
                );
            }
            "StorageClass" if object.read::<StorageClass>().provisioner == LOCAL_PATH => {
                (object.tree["provisioner"], object.tree["volumeBindingMode"]) =
                    (local_volumes::PROVISIONER.into(), "WaitForFirstConsumer".into());
                object.tree["parameters"] = local_volumes::without_sizes();
                self.report.change("New volumes of these classes are Skep's local volumes.", name);
            }
            "PersistentVolume" if object.annotation(PROVISIONED_BY) == Some(LOCAL_PATH) => {
                object.tree["spec"]["persistentVolumeReclaimPolicy"] = "Retain".into();
                // A directory that is absent must not be replaced by an empty one.
                if object.read::<VolumeDetails>().spec.host_path.is_some() {
                    object.tree["spec"]["hostPath"]["type"] = "Directory".into();
                }
                let text = "These volumes stay in their directories, also after their claims are deleted. Do not run \
                            k3s-uninstall.sh, which deletes these directories.";
                self.report.change(text, name);
            }
            "PersistentVolume" if self.endangered.contains(object.name()) => {
                object.tree["spec"]["persistentVolumeReclaimPolicy"] = "Retain".into();
            }
            "PersistentVolumeClaim" if limits::is_held_back(object) => {
                self.endangered.insert(object.spec::<ClaimSpec>().volume_name.to_string());
            }
            "PersistentVolumeClaim" if object.spec::<ClaimSpec>().volume_name.is_empty() => {
                if let Some(annotations) =
                    object.tree.pointer_mut("/metadata/annotations").and_then(Value::as_object_mut)
                {
                    annotations.retain(|_, provisioner| provisioner != LOCAL_PATH);
                }
            }
            // Controllers compare its template with that of its owner, which is normalized. A difference would start a rollout.
            "ControllerRevision"
                if owner.starts_with("apps/v1/") && object.tree["data"]["spec"]["template"].is_object() =>
            {
                let kind =
                    GroupVersionKind::new("apps", "v1", owner.trim_start_matches("apps/v1/").to_owned());
                let mut alone = object.tree["data"].clone();
                if self.table.by_kind(&kind).is_some_and(|row| normalize(row, &mut alone).is_ok()) {
                    alone["spec"]["template"]["$patch"] = "replace".into();
                    object.tree["data"]["spec"]["template"] = alone["spec"]["template"].take();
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

    /// The records that depend on all objects: the settings, and the translated objects. They replace earlier ones.
    pub(crate) fn finish(&mut self, options: &Options, now: jiff::Timestamp) -> Result<Vec<Record>> {
        let (mut objects, has_metallb) = (Vec::new(), self.add_ons.contains(add_ons::METALLB));
        if !self.keep_network {
            objects = balancers::translate(&self.for_translation, has_metallb, &mut self.report);
        }
        let uses_nodes =
            self.add_ons.contains(add_ons::SERVICE_LB) || self.flags.has_service_lb && objects.is_empty();
        let nodes = self.for_translation.iter().filter(|one| one.kind == "Node");
        let is_excluded = |node: &SourceObject| node.label(EXCLUDED).is_some();
        if (uses_nodes || !objects.is_empty()) && nodes.clone().map(is_excluded).min() == Some(true) {
            self.report.problem(&format!("All nodes have the label {EXCLUDED}, so none would serve a load balancer. Remove it from some."), "");
        }
        let are_chosen = nodes.clone().any(|node| node.label(ENABLE_LB).is_some());
        let repels = |one: &Taint| one.effect != "PreferNoSchedule" && !is_among(TOLERATED, &one.key);
        let is_chosen = |node: &SourceObject| !are_chosen || node.label(ENABLE_LB) == Some("true");
        let is_unused =
            |node: &&SourceObject| !is_chosen(node) || node.spec::<NodeSpec>().taints.iter().any(repels);
        for mut node in nodes.filter(is_unused).filter(|_| uses_nodes).cloned() {
            node.tree["metadata"]["labels"][EXCLUDED] = "".into();
            let text = format!("ServiceLB did not use these nodes, so they get the label {EXCLUDED}.");
            self.report.change(&text, &name_of(&node));
            objects.push(node.tree);
        }
        if !self.keep_network {
            objects.extend(policies::translate(&self.for_translation, &mut self.report));
        }
        let settings = self.settings(options, uses_nodes);
        // Nodes, and `skep init --from`, read the ConfigMap. Servers trust only their own record.
        let meta = json!({"namespace": "kube-system", "name": "skep-config"});
        objects.push(json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": meta, "data": settings}));
        let values = settings.iter().map(|(name, value)| ((*name).to_owned(), value.clone())).collect();
        let mut records = vec![(options.store_settings)(values)?];
        self.report.settings = settings;
        for mut object in objects {
            let Header { kind, metadata, .. } = Header::from_tree(&object);
            let row = self.table.rows().find(|row| kind == *row.gvk.kind).context("no kind")?;
            if metadata.uid.is_empty() {
                object["metadata"]["uid"] = uuid::Uuid::new_v4().to_string().into();
                object["metadata"]["creationTimestamp"] = skep_object::time::rfc3339(now).into();
                normalize(row, &mut object)?;
            }
            let key = store_key(&row.stored_in(), &metadata.namespace, &metadata.name);
            records.push((key.into(), Object::canonical(object)?));
        }
        Ok(records)
    }

    /// The settings of the new cluster.
    fn settings(&mut self, options: &Options, uses_nodes: bool) -> Settings {
        let mut settings = self.network.settings(self.flags.settings(options, &mut self.report));
        settings.extend(uses_nodes.then(|| ("load-balancer", "nodes".to_owned())));
        // The flag turned off only k3s' own copy of the provisioner.
        if self.add_ons.contains(add_ons::LOCAL_PATH) {
            settings.remove("local-volumes");
        }
        if self.keep_network {
            settings.remove("pod-encryption");
            settings.insert(pod_network::NETWORK, "external".to_owned());
            let has_proxy = self.flags.has_proxy || self.add_ons.contains(add_ons::PROXY);
            if self.network.serves_services || !has_proxy {
                settings.insert(pod_network::PROXY, "off".to_owned());
            }
            let mode = pod_network::NetworkMode::read(|name| settings.get(name).cloned());
            mode.unwrap_or_default().limitation().inspect(|text| self.report.change(&format!("{text}."), ""));
            let ranges = settings.get("cluster-cidr").map_or(default_of("cluster-cidr"), String::as_str);
            let is_in = |ip| ranges.split(',').filter_map(skep_base::cidr::parse).any(|net| net.contains(ip));
            if let Some(ip) = self.network.in_use.iter().find(|ip| !is_in(*ip)) {
                let text = "DNS would refuse pods with addresses outside cluster-cidr. After `skep init`, put the plugin's range into the \
                            key added-cluster-cidrs of the ConfigMap kube-system/skep-config.";
                self.report.problem(text, &ip.to_string());
            }
            if !self.network.has_plugin {
                let text = "No DaemonSet installs a CNI plugin; the Flannel of k3s is part of k3s. Omit --keep-network, or install a plugin \
                            after `skep init`.";
                self.report.problem(text, "");
            }
        } else if self.network.is_encrypted {
            settings.insert("pod-encryption", "wireguard".to_owned());
        }
        if settings.get("cluster-dns").is_some_and(String::is_empty) {
            self.report.problem("The old cluster has a DNS server of your choice, or none. Pods get no cluster DNS, unless you set cluster-dns.", "");
        }
        let first = settings.get("service-cluster-ip-range").and_then(|ranges| ranges.split(',').next());
        if let Some(range) = first.filter(|range| range.contains(':')) {
            self.report.problem("Skep needs IPv4 as the first address family of Services.", range);
        }
        settings
    }
}
