//! The classes, the gateway pods and their rights.

use super::{Cluster, Objects, RBAC, entrances, pods, roles};
use crate::gateways::gateway::port_name;
use crate::inputs::{DEFAULT_CLASS, EARLIER_CLASSES, OWNERS};
use crate::{Kind, Name, Plan, class, pod};
use serde_json::{Value, json};
use skep_object::well_known::GATEWAY_IMAGE;
use skep_views::collections::{CONFIG_MAPS, DAEMON_SETS, SERVICE_ACCOUNTS, SERVICES};
use skep_views::{Service, View};
use std::collections::{BTreeMap, BTreeSet};

/// The ports in the pods that the Gateways of one namespace can have.
pub(super) const MAX_PORTS: usize = 500;
/// The size of the record of hosts; all annotations of an object have 256 KiB.
const MAX_OWNERS: usize = 128 << 10;

pub(super) fn objects(plan: &Plan, cluster: &dyn Cluster) -> Objects {
    let mut objects = Objects::default();
    objects.want(SERVICE_ACCOUNTS, "ServiceAccount", &pods(), json!({}));
    objects.want(DAEMON_SETS, "DaemonSet", &pods(), daemon_set());
    objects.want(SERVICES, "Service", &pods(), pod_service(plan, cluster));
    entrances::add(plan, cluster, &mut objects);
    // Once a class exists, it is the user's to change.
    let mut ingress_class = json!({"spec": {"controller": pod::CONTROLLER}});
    if plan.inputs.keys(Kind::IngressClass, None).next().is_none() {
        ingress_class["metadata"]["annotations"][DEFAULT_CLASS] = "true".into();
    }
    let gateway_class = json!({"spec": {"controllerName": pod::CONTROLLER}});
    for (kind, tree) in [(Kind::IngressClass, ingress_class), (Kind::GatewayClass, gateway_class)] {
        let key = kind.key("", pod::CLASS);
        if !plan.inputs.contains(&key) {
            objects.want(kind.collection(), kind.name(), &key.name, tree);
        }
    }
    objects
}

/// It has neither a node selector nor tolerations nor limits, so that those of a user stay.
fn daemon_set() -> Value {
    let probe = |path: &str, period: u32, failures: u32| json!({"httpGet": {"path": path, "port": "admin"}, "periodSeconds": period, "failureThreshold": failures});
    let container = json!({
        "name": "gateway", "image": GATEWAY_IMAGE, "imagePullPolicy": "Never", "args": ["--access-log"],
        "env": [{"name": "NODE_ADDRESSES", "valueFrom": {"fieldRef": {"fieldPath": "status.hostIPs"}}}],
        "ports": [{"name": "admin", "protocol": "TCP", "containerPort": pod::ADMIN_PORT}],
        "readinessProbe": probe("/readyz", 1, 10), "livenessProbe": probe("/healthz", 10, 6),
        "volumeMounts": [{"name": "bodies", "mountPath": "/tmp"}],
        "resources": {"requests": {"cpu": "50m", "memory": "32Mi"}},
        "securityContext": {
            "allowPrivilegeEscalation": false, "readOnlyRootFilesystem": true, "capabilities": {"drop": ["ALL"]},
        },
    });
    let spec = json!({
        "serviceAccountName": pod::NAME, "priorityClassName": "system-cluster-critical",
        "terminationGracePeriodSeconds": 60, "enableServiceLinks": false, "containers": [container],
        "volumes": [{"name": "bodies", "emptyDir": {}}],
        "securityContext": {"runAsNonRoot": true, "seccompProfile": {"type": "RuntimeDefault"}},
    });
    let labels = json!({pod::LABEL: pod::NAME});
    json!({"spec": {
        "selector": {"matchLabels": labels},
        // A node that lacks the new image keeps its old pod, and holds up no other node.
        "updateStrategy": {"type": "RollingUpdate", "rollingUpdate": {"maxUnavailable": 0, "maxSurge": "100%"}},
        "template": {"metadata": {"labels": labels}, "spec": spec},
    }})
}

/// The headless Service of the gateway pods, whose ports record which port in the pods belongs to which port of a Gateway. An
/// annotation records who has the hosts that several namespaces claim.
fn pod_service(plan: &Plan, cluster: &dyn Cluster) -> Value {
    let existing = cluster.get(&SERVICES, &pods());
    let recorded = existing.iter().flat_map(|service| Service::decode(service).spec.ports);
    let mut ports: BTreeMap<u16, String> =
        recorded.filter_map(|port| Some((port.number()?, port.name.to_string()))).collect();
    ports.retain(|number, _| pod::GATEWAY_PORTS.contains(number));
    // New ports follow the last one, so that one that has just become free gets no traffic of its former Gateway.
    let next = ports.last_key_value().map_or(pod::GATEWAY_PORTS.start, |(number, _)| number + 1);
    let mut by_namespace: BTreeMap<&str, BTreeSet<String>> = BTreeMap::new();
    for (name, gateway) in &plan.gateways.all {
        let proxied = gateway.accepted().filter(|(_, listener)| listener.is_proxied());
        let names = proxied.map(|(_, listener)| port_name(&gateway.uid, listener.port));
        by_namespace.entry(&name.namespace).or_default().extend(names);
    }
    let allocated: BTreeSet<&String> = ports.values().collect();
    let within_limit = |names: BTreeSet<String>| {
        let (old, new): (Vec<_>, Vec<_>) = names.into_iter().partition(|name| allocated.contains(name));
        old.into_iter().chain(new).take(MAX_PORTS)
    };
    let mut needed: BTreeSet<String> = by_namespace.into_values().flat_map(within_limit).collect();
    let taken: BTreeSet<u16> = ports.keys().copied().collect();
    ports.retain(|_, name| needed.remove(name));
    let free = (next..pod::GATEWAY_PORTS.end).chain(pod::GATEWAY_PORTS.start..next);
    ports.extend(free.filter(|number| !taken.contains(number)).zip(needed));
    ports.insert(pod::ADMIN_PORT, "admin".to_owned());

    let mut owners = String::new();
    for (host, namespace) in &plan.ingresses.owners {
        if owners.len() < MAX_OWNERS {
            owners.extend([&**host, "=", namespace, " "]);
        }
    }
    let port = |(number, name)| json!({"name": name, "protocol": "TCP", "port": number});
    let mut service = json!({
        "metadata": {"annotations": {OWNERS: owners, EARLIER_CLASSES: earlier_classes(plan)}},
        "spec": {
            "clusterIP": "None", "ipFamilyPolicy": "PreferDualStack", "selector": {pod::LABEL: pod::NAME},
            "ports": ports.into_iter().map(port).collect::<Vec<_>>(),
        },
    });
    // An allocation that starts from an outdated record must fail.
    if let Some(revision) = existing.map(|service| service.revision()).filter(|revision| *revision > 0) {
        service["metadata"]["resourceVersion"] = revision.to_string().into();
    }
    service
}

/// The record of the classes that keep the shared address from 0.4.0. Once it is written, no class joins it.
fn earlier_classes(plan: &Plan) -> String {
    if !plan.awaits_upgrade() {
        return plan.inputs.earlier.clone();
    }
    let mut classes = plan.inputs.all(Kind::IngressClass, None);
    classes.retain(|(Name { name, .. }, input)| {
        class::is_undecided(name, input) && !class::is_separate(name, input, &plan.inputs.earlier)
    });
    Vec::from_iter(classes.iter().map(|(_, input)| input.uid.as_str())).join(" ")
}

/// The Role for the Secrets and ConfigMaps that the plan needs from a namespace.
pub(super) fn rights(plan: &Plan, namespace: &str, cluster: &dyn Cluster) -> Objects {
    let rule = |kind: Kind| {
        let names: Vec<&str> = plan.references_in(kind, namespace).collect();
        // A rule without names would cover all objects.
        (!names.is_empty()).then(|| {
            let resources = [kind.collection().resource];
            json!({"apiGroups": [""], "resources": resources, "resourceNames": names, "verbs": ["get", "list", "watch"]})
        })
    };
    let rules: Vec<Value> = [Kind::Secret, Kind::ConfigMap].into_iter().filter_map(rule).collect();
    let (mut objects, name, [roles, bindings]) =
        (Objects::default(), Name::new(namespace, pod::NAME), roles());
    if !rules.is_empty() {
        objects.want(roles.clone(), "Role", &name, json!({"rules": rules}));
        let binding = json!({
            "roleRef": {"apiGroup": RBAC, "kind": "Role", "name": pod::NAME},
            "subjects": [{"kind": "ServiceAccount", "namespace": pod::NAMESPACE, "name": pod::NAME}],
        });
        objects.want(bindings.clone(), "RoleBinding", &name, binding);
    }
    let system = Kind::ConfigMap.key(namespace, pod::SYSTEM_AUTHORITIES);
    if namespace == pod::NAMESPACE && !plan.named_by(&system).is_empty() {
        let data = json!({"data": {"ca.crt": cluster.system_authorities()}});
        objects.want(CONFIG_MAPS, "ConfigMap", &system.name, data);
    }
    for collection in [bindings, roles] {
        objects.prune(&collection, cluster.get(&collection, &name));
    }
    objects
}
