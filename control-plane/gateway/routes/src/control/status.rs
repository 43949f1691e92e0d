//! Statuses and warnings.

use super::installation::MAX_PORTS;
use super::{Cluster, addresses, entrances, has_ready_pod, orders, pods, released, secrets, services};
use crate::class::{Class, ClassInput};
use crate::gateway_api::PolicySpec;
use crate::gateways::gateway::{Gateway, Listener, Protocol, parameters_refusal};
use crate::gateways::policy;
use crate::gateways::route::intersect;
use crate::ingresses::Purpose;
use crate::json::items;
use crate::table::Mode;
use crate::{GATEWAY_API, Key, Kind, Name, Plan, Problem, pod};
use jiff::Timestamp;
use serde_json::{Value, json};
use skep_object::Object;
use skep_object::conditions::{self, Condition};
use std::collections::BTreeSet;

/// The features of the conformance suite, sorted. TCPRoute and UDPRoute are missing, since those include weights.
const FEATURES: &str = "BackendTLSPolicy BackendTLSPolicySANValidation GRPCRoute GRPCRouteNamedRouteRule Gateway \
    GatewayAddressEmpty GatewayBackendClientCertificate GatewayFrontendClientCertificateValidation \
    GatewayFrontendClientCertificateValidationInsecureFallback GatewayHTTPListenerIsolation \
    GatewayHTTPSListenerDetectMisdirectedRequests GatewayInfrastructurePropagation GatewayPort8080 \
    GatewayStaticAddresses HTTPRoute HTTPRoute303RedirectStatusCode HTTPRoute307RedirectStatusCode \
    HTTPRoute308RedirectStatusCode HTTPRouteBackendProtocolH2C HTTPRouteBackendProtocolWebSocket \
    HTTPRouteBackendRequestHeaderModification HTTPRouteBackendTimeout HTTPRouteCORS \
    HTTPRouteDestinationPortMatching HTTPRouteHostRewrite HTTPRouteMethodMatching HTTPRouteNamedRouteRule \
    HTTPRouteParentRefPort HTTPRoutePathRedirect HTTPRoutePathRewrite HTTPRoutePortRedirect \
    HTTPRouteQueryParamMatching HTTPRouteRequestMirror HTTPRouteRequestMultipleMirrors \
    HTTPRouteRequestPercentageMirror HTTPRouteRequestTimeout HTTPRouteResponseHeaderModification HTTPRouteRetry \
    HTTPRouteRetryBackendTimeout HTTPRouteRetryConnectionError HTTPRouteSchemeRedirect ListenerSet ReferenceGrant \
    TLSRoute TLSRouteModeMixed TLSRouteModeTerminate";

/// The conditions that are present only while they are true.
const OCCASIONAL: [&str; 4] =
    ["Conflicted", "InsecureFrontendValidationMode", "OverlappingTLSConfig", "PartiallyInvalid"];

/// A condition that is true unless there is a problem.
fn unless(kind: &'static str, problem: Option<Problem>) -> Condition {
    match problem {
        Some(Problem { reason, message }) => Condition { kind, status: "False", reason, message },
        None => Condition { kind, status: "True", reason: kind, message: String::new() },
    }
}

/// A condition that is true because of a problem.
fn because(kind: &'static str, Problem { reason, message }: Problem) -> Condition {
    Condition { kind, status: "True", reason, message }
}

impl Plan {
    /// The object with its new status. None if the status is right or not Skep's, or if the plan has another version of the object.
    pub fn with_status(
        &self,
        key: &Key,
        object: &Object,
        cluster: &dyn Cluster,
        now: Timestamp,
    ) -> Option<Value> {
        if !self.inputs.has(key, object) {
            return None;
        }
        let mut tree = object.value();
        let old = tree["status"].take();
        let writer = Writer { plan: self, cluster, key, generation: object.meta().generation, now };
        let mut status = old.clone();
        match key.kind {
            Kind::Ingress if self.ingresses.verdict(key).is_none() => return released(object),
            Kind::Gateway | Kind::ListenerSet if self.gateways.of(key).is_none() => return released(object),
            Kind::Ingress => writer.ingress(&mut status),
            Kind::GatewayClass => writer.class(&mut status),
            Kind::Gateway => writer.gateway(&mut status),
            Kind::ListenerSet => writer.set(&mut status),
            Kind::BackendTlsPolicy => writer.policy(&mut status),
            _ => writer.route(&tree, &mut status),
        }?;
        (status != old).then(|| {
            tree["status"] = status;
            tree
        })
    }

    /// What is wrong with an object and fits no condition. An Ingress has none.
    pub fn warnings(&self, key: &Key, cluster: &dyn Cluster) -> Vec<Problem> {
        let mut warnings = self.ingresses.verdict(key).map(|(_, warnings)| warnings).unwrap_or_default();
        let listeners = self.gateways.of(key).into_iter().flat_map(|(_, gateway)| gateway.accepted());
        for (_, listener) in listeners.filter(|(_, one)| one.owner == *key && one.is_acme) {
            if !listener.certificates.is_empty() && orders::secret_of(listener).is_none() {
                let message = format!(
                    "The listener {} gets no certificate: it needs port 443, a host name without a wildcard, and a \
                     Secret in its own namespace",
                    listener.name
                );
                warnings.push(Problem::new("CertificateImpossible", message));
            }
        }
        let class = (key.kind == Kind::IngressClass)
            .then_some(&*key.name.name)
            .or(self.ingresses.separate_class(key));
        warnings.extend(class.and_then(|class| entrances::problem(self, class, cluster)));
        match key.kind {
            Kind::Ingress => warnings.extend(self.secret_problems(key, cluster)),
            Kind::IngressClass | Kind::GatewayClass => {
                let input: ClassInput = self.inputs.get(key).unwrap_or_default();
                let spec = &input.spec;
                if pod::is_ingress_controller(&spec.ingress_controller)
                    || spec.gateway_controller == pod::CONTROLLER
                {
                    let class = Class(&input.annotations);
                    warnings.extend(class.problems(key.kind == Kind::IngressClass));
                    warnings.extend(
                        class
                            .certificate()
                            .and_then(|name| secrets::problem(cluster, &name, Purpose::Certificate)),
                    );
                }
            }
            _ => {}
        }
        warnings
    }
}

/// Its methods for the kinds change a status, and return none if it is not Skep's.
struct Writer<'a> {
    plan: &'a Plan,
    cluster: &'a dyn Cluster,
    key: &'a Key,
    generation: i64,
    now: Timestamp,
}

/// The state of some references to Secrets or ConfigMaps.
struct References {
    first_problem: Option<Problem>,
    are_all_invalid: bool,
}

/// The state of a listener.
struct Verdict {
    refusal: Option<Problem>,
    unresolved: Option<Problem>,
    /// Why it serves nothing.
    failure: Option<Problem>,
}

impl Writer<'_> {
    /// Sets conditions in a status or in one of its entries; those of other controllers stay.
    fn conditions(&self, holder: &mut Value, new: impl IntoIterator<Item = Condition>) {
        let new: Vec<Condition> = new.into_iter().collect();
        let is_new = |entry: &Value| new.iter().any(|condition| entry["type"] == condition.kind);
        let mut tree = json!({"status": {"conditions": holder["conditions"].take()}});
        new.iter().for_each(|condition| conditions::set(&mut tree, condition, self.now));
        let mut all = items(&tree["status"]["conditions"]).to_vec();
        all.retain(|entry| is_new(entry) || OCCASIONAL.iter().all(|kind| entry["type"] != *kind));
        all.iter_mut()
            .filter(|entry| is_new(entry))
            .for_each(|entry| entry["observedGeneration"] = self.generation.into());
        holder["conditions"] = all.into();
    }

    /// Replaces Skep's entries in a list that all controllers share. Entries keep their places, or controllers would undo each other's order.
    fn entries(
        &self,
        status: &mut Value,
        (list, field): (&str, &str),
        mut own: Vec<(Value, Vec<Condition>)>,
    ) -> Option<()> {
        let is_own = |entry: &Value| entry["controllerName"] == pod::CONTROLLER;
        if own.is_empty() && !items(&status[list]).iter().any(is_own) {
            return None;
        }
        let mut entries = items(&status[list]).to_vec();
        entries.retain_mut(|entry| {
            !is_own(entry) || {
                let at = own.iter().position(|(reference, _)| *reference == entry[field]);
                at.map(|at| self.conditions(entry, own.remove(at).1)).is_some()
            }
        });
        for (reference, conditions) in own {
            let mut entry = json!({field: reference, "controllerName": pod::CONTROLLER});
            self.conditions(&mut entry, conditions);
            entries.push(entry);
        }
        status[list] = entries.into();
        Some(())
    }

    fn references(&self, names: &[Result<Name, Problem>], kind: Kind, reason: &'static str) -> References {
        let problem = |name: &Result<Name, Problem>| {
            name.clone().and_then(|name| secrets::check(self.cluster, kind, &name, reason)).err()
        };
        let problems: Vec<Problem> = names.iter().filter_map(problem).collect();
        let are_all_invalid = !names.is_empty() && problems.len() == names.len();
        References { first_problem: problems.into_iter().next(), are_all_invalid }
    }

    fn authorities(&self, names: &[Result<Name, Problem>]) -> (Option<Problem>, Option<Problem>) {
        let References { first_problem, are_all_invalid } =
            self.references(names, Kind::ConfigMap, "InvalidCACertificateRef");
        let refusal = are_all_invalid
            .then(|| Problem::new("NoValidCACertificate", "No CA certificate is valid; see ResolvedRefs"));
        (refusal, first_problem)
    }

    fn ingress(&self, status: &mut Value) -> Option<()> {
        let (holds_all_hosts, _) = self.plan.ingresses.verdict(self.key)?;
        let addresses = addresses(self.cluster, &self.plan.ingresses.service(self.key));
        let entries: Vec<Value> = addresses.into_iter().map(|(field, value)| json!({field: value})).collect();
        let entries = if holds_all_hosts { entries } else { Vec::new() };
        (entries != items(&status["loadBalancer"]["ingress"])).then(|| {
            status["loadBalancer"] = if entries.is_empty() { json!({}) } else { json!({"ingress": entries}) };
        })
    }

    fn class(&self, status: &mut Value) -> Option<()> {
        let class: ClassInput = self.plan.inputs.get(self.key)?;
        (class.spec.gateway_controller == pod::CONTROLLER).then(|| {
            self.conditions(
                status,
                [unless("Accepted", class.spec.parameters.map(|_| parameters_refusal()))],
            );
            status["supportedFeatures"] = FEATURES.split(' ').map(|name| json!({"name": name})).collect();
        })
    }

    fn route(&self, route: &Value, status: &mut Value) -> Option<()> {
        let planned = self.plan.gateways.routes.get(self.key)?;
        let invalid = planned.rules.invalid.as_deref().cloned();
        let (refusal, partial) = if planned.rules.has_valid { (None, invalid) } else { (invalid, None) };
        let mut own = Vec::new();
        for parent in &planned.parents {
            let refusal = parent.refusal.as_deref().or(refusal.as_ref()).cloned();
            let partial = partial.clone().filter(|_| refusal.is_none());
            let resolved = unless("ResolvedRefs", planned.rules.unresolved.as_deref().cloned());
            let mut conditions = vec![unless("Accepted", refusal), resolved];
            conditions.extend(partial.map(|problem| because("PartiallyInvalid", problem)));
            own.push((route["spec"]["parentRefs"].get(parent.index)?.clone(), conditions));
        }
        self.entries(status, ("parents", "parentRef"), own)
    }

    fn policy(&self, status: &mut Value) -> Option<()> {
        /// The limit of the definition.
        const MAX_ANCESTORS: usize = 16;
        let (name, spec) = (&self.key.name, self.plan.inputs.get::<PolicySpec>(self.key)?.spec);
        let older = policy::targets(&spec).find_map(|target| {
            let all = self.plan.inputs.mentioning::<PolicySpec>(
                Kind::BackendTlsPolicy,
                Some(&name.namespace),
                target.0,
            );
            let mut older = all.into_iter().take_while(|(other, _)| other != name);
            older.find(|(_, other)| policy::targets(&other.spec).any(|one| one == target))
        });
        let conflict = older.map(|(older, _)| {
            Problem::new(
                "Conflicted",
                format!("The older policy {older} has the same target; delete one of them"),
            )
        });
        let (untrusted, unresolved) = self.authorities(&policy::authorities(name, &spec));
        let refusal = conflict.or(policy::well_known(&spec).err()).or(untrusted);
        let conditions = vec![unless("Accepted", refusal), unless("ResolvedRefs", unresolved)];
        let entry = |Name { namespace, name }: &Name| {
            let gateway =
                json!({"group": GATEWAY_API, "kind": "Gateway", "namespace": **namespace, "name": **name});
            (gateway, conditions.clone())
        };
        let others =
            items(&status["ancestors"]).iter().filter(|entry| entry["controllerName"] != pod::CONTROLLER);
        let room = MAX_ANCESTORS.saturating_sub(others.count());
        let own = self.plan.gateways.ancestors(name).into_iter().take(room).map(entry).collect();
        self.entries(status, ("ancestors", "ancestorRef"), own)
    }

    fn verdict(&self, listener: &Listener) -> Verdict {
        let certificates = self.references(&listener.certificates, Kind::Secret, "InvalidCertificateRef");
        let authorities = listener.clients.as_ref().map_or(&[][..], |clients| &clients.authorities);
        let (untrusted, invalid_authority) = self.authorities(authorities);
        let refusal = listener.refusal.clone().or(untrusted);
        let conflict = refusal.clone().filter(is_conflict);
        let is_invalid = refusal.is_some() || certificates.are_all_invalid || listener.kinds.is_empty();
        Verdict {
            refusal,
            unresolved: certificates.first_problem.or(invalid_authority).or(listener.invalid_kinds.clone()),
            failure: conflict
                .or(is_invalid.then(|| Problem::new("Invalid", "See Accepted and ResolvedRefs"))),
        }
    }

    /// The verdicts of the listeners of a Gateway or ListenerSet.
    fn verdicts<'a>(&self, gateway: &'a Gateway, owner: &Key) -> Vec<(usize, &'a Listener, Verdict)> {
        let own = gateway.listeners.iter().enumerate().filter(|(_, listener)| listener.owner == *owner);
        own.map(|(at, listener)| (at, listener, self.verdict(listener))).collect()
    }

    fn listeners(&self, (name, gateway): (&Name, &Gateway), status: &mut Value) {
        let counts = self.plan.gateways.counts(name);
        let entry = |(at, listener, verdict): (usize, &Listener, Verdict)| {
            let old = items(&status["listeners"]).iter().find(|old| old["name"] == listener.name);
            let kinds: Vec<Value> = listener
                .kinds
                .iter()
                .map(|kind| json!({"group": GATEWAY_API, "kind": kind.name()}))
                .collect();
            let mut entry = json!({
                "name": listener.name, "supportedKinds": kinds, "attachedRoutes": counts.get(&at).unwrap_or(&0),
                "conditions": old.map(|old| &old["conditions"]),
            });
            let is_https = |listener: &Listener| listener.protocol == Some(Protocol::Tls(Mode::Http));
            let overlaps = |(place, other): (usize, &Listener)| {
                place != at
                    && other.port == listener.port
                    && is_https(other)
                    && intersect(&other.hostname, &listener.hostname)
            };
            let overlap = (is_https(listener) && gateway.accepted().any(overlaps)).then(|| {
                let message =
                    "Another listener matches some of the same host names; misdirected requests get 421";
                because("OverlappingTLSConfig", Problem::new("OverlappingHostnames", message))
            });
            let pending = (listener.is_proxied() && listener.pod_port.is_none()).then(|| {
                let message = format!(
                    "The listener has no port in the gateway pods; a namespace gets up to {MAX_PORTS}"
                );
                Problem::new("Pending", message)
            });
            let conflict =
                verdict.refusal.clone().filter(is_conflict).map(|problem| because("Conflicted", problem));
            let conditions = [
                unless("Accepted", verdict.refusal),
                unless("Programmed", verdict.failure.or(pending)),
                unless("ResolvedRefs", verdict.unresolved),
            ];
            self.conditions(&mut entry, conditions.into_iter().chain(conflict).chain(overlap));
            entry
        };
        status["listeners"] =
            self.verdicts(gateway, self.key).into_iter().map(entry).collect::<Vec<_>>().into();
    }

    fn gateway(&self, status: &mut Value) -> Option<()> {
        let (name, gateway) = self.plan.gateways.of(self.key)?;
        let verdicts = self.verdicts(gateway, self.key);
        let refused = verdicts.iter().filter(|(.., verdict)| verdict.refusal.is_some());
        let refused: Vec<&str> = refused.map(|(_, listener, _)| &*listener.name).collect();
        let invalid = Problem::new(
            "ListenersNotValid",
            format!("These listeners are not accepted: {}", refused.join(", ")),
        );
        let accepted = match &gateway.refusal {
            None if refused.len() == verdicts.len() => unless("Accepted", Some(invalid)),
            None if !refused.is_empty() => because("Accepted", invalid),
            refusal => unless("Accepted", refusal.clone()),
        };
        let (addresses, unprogrammed) = self.addresses(name, gateway);
        let unprogrammed =
            (accepted.status == "False").then(|| Problem::new("Invalid", "See Accepted")).or(unprogrammed);
        let client = self.references(
            gateway.client_certificate.as_slice(),
            Kind::Secret,
            "InvalidClientCertificateRef",
        );
        let unresolved =
            verdicts.iter().find(|(.., verdict)| verdict.unresolved.is_some()).map(|(_, listener, _)| {
                Problem::new("ListenersNotResolved", format!("See the listener {}", listener.name))
            });
        let is_insecure = gateway
            .listeners
            .iter()
            .flat_map(|listener| &listener.clients)
            .any(|clients| clients.is_optional);
        let insecure = is_insecure.then(|| {
            let problem =
                Problem::new("ConfigurationChanged", "Clients without a valid certificate are served");
            because("InsecureFrontendValidationMode", problem)
        });
        let resolved = unless("ResolvedRefs", client.first_problem.or(unresolved));
        self.conditions(
            status,
            [accepted, unless("Programmed", unprogrammed), resolved].into_iter().chain(insecure),
        );
        self.listeners((name, gateway), status);
        status["addresses"] = addresses.into();
        let attached = gateway.sets.iter().filter(|(set, _)| self.set_refusal(gateway, set).is_none());
        status["attachedListenerSets"] = attached.count().into();
        Some(())
    }

    /// The addresses at which all listeners of a Gateway are reached, and why the Gateway does not serve yet.
    fn addresses(&self, name: &Name, gateway: &Gateway) -> (Vec<Value>, Option<Problem>) {
        let services = services::of(name, gateway);
        let assigned =
            services.iter().map(|service| BTreeSet::from_iter(addresses(self.cluster, &service.name)));
        let common = assigned.reduce(|one, other| &one & &other).unwrap_or_default();
        let events = format!(
            "see the events of the Gateway and of its Service {}",
            services.last().map_or("", |service| &service.name.name)
        );
        let unusable = gateway.addresses.iter().find(|asked| !common.contains(&("ip", asked.to_string())));
        let problem = if let Some(address) = unusable {
            Some(Problem::new(
                "AddressNotUsable",
                format!("{address} must be free in an AddressPool; {events}"),
            ))
        } else if common.is_empty() {
            Some(Problem::new(
                "AddressNotAssigned",
                format!(
                    "An AddressPool needs a free address; {events}. If the Ingresses have the ports, add the annotation gateway.skep.dev/share-ports=true"
                ),
            ))
        } else if services.iter().any(|service| service.is_proxied) && !has_ready_pod(self.cluster) {
            Some(Problem::new("Pending", format!("No pod of the DaemonSet {} is ready", pods())))
        } else {
            None
        };
        let entry = |(field, value)| json!({"type": if field == "ip" { "IPAddress" } else { "Hostname" }, "value": value});
        (common.into_iter().map(entry).collect(), problem)
    }

    fn set_refusal(&self, gateway: &Gateway, set: &Key) -> Option<Problem> {
        if !gateway.sets.contains(&(set.clone(), true)) {
            Some(Problem::new(
                "NotAllowed",
                "The Gateway does not allow this namespace; see its allowedListeners",
            ))
        } else if gateway.refusal.is_some() {
            Some(Problem::new("ParentNotAccepted", "See the status of the Gateway"))
        } else if self.verdicts(gateway, set).iter().all(|(.., verdict)| verdict.failure.is_some()) {
            Some(Problem::new("ListenersNotValid", "No listener is valid; see their conditions"))
        } else {
            None
        }
    }

    fn set(&self, status: &mut Value) -> Option<()> {
        let (name, gateway) = self.plan.gateways.of(self.key)?;
        let refusal = self.set_refusal(gateway, self.key);
        let waiting = self
            .addresses(name, gateway)
            .1
            .map(|_| Problem::new("ParentNotProgrammed", "See the status of the Gateway"));
        self.conditions(
            status,
            [unless("Accepted", refusal.clone()), unless("Programmed", refusal.or(waiting))],
        );
        self.listeners((name, gateway), status);
        Some(())
    }
}

fn is_conflict(problem: &Problem) -> bool {
    problem.reason.ends_with("Conflict")
}
