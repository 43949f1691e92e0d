//! NetworkPolicies, Ingresses and their classes.

use super::columns::{AGE, Field, NAME, Text, Whole, name_column, name_of_class, selector_text, string};
use serde_json::{Value, json};
use skep_api::{Column, Strategy};
use skep_object::FieldError;
use skep_object::names::{dns1123_label, dns1123_subdomain, path_segment};
use skep_object::validation::{At, Errors, IMMUTABLE, port_number, selector, text};
use skep_object::well_known::INGRESS_CLASS;
use std::collections::BTreeSet;
use std::net::IpAddr;

/// NetworkPolicies.
#[derive(Debug, Default)]
pub struct NetworkPolicy;

impl Strategy for NetworkPolicy {
    /// Without `policyTypes`, a policy applies to ingress, and to egress if it has egress rules.
    fn default(&self, object: &mut Value) {
        let Some(spec) = object.get_mut("spec").and_then(Value::as_object_mut) else { return };
        let none = |key: &str| spec.get(key).and_then(Value::as_array).is_none_or(Vec::is_empty);
        if none("policyTypes") {
            let types = if none("egress") { json!(["Ingress"]) } else { json!(["Ingress", "Egress"]) };
            spec.insert("policyTypes".into(), types);
        }
    }

    fn validate(&self, object: &Value) -> Vec<FieldError> {
        let mut errors = Errors::new();
        let root = At::root(object);
        let spec = root.get("spec");
        selector::validate(&mut errors, &spec.get("podSelector"));
        for (direction, peers) in [("ingress", "from"), ("egress", "to")] {
            for rule in spec.get(direction).items() {
                rule.get("ports").items().for_each(|port| policy_port(&mut errors, &port));
                rule.get(peers).items().for_each(|peer| policy_peer(&mut errors, &peer));
            }
        }
        let types = spec.get("policyTypes");
        if types.len() > 2 {
            errors.invalid(&types, "may not specify more than two policyTypes");
            return errors.done();
        }
        for kind in types.items() {
            errors.one_of(&kind, &["Ingress", "Egress"]);
        }
        errors.done()
    }

    fn warnings(&self, new: &Value, _old: Option<&Value>) -> Vec<String> {
        let root = At::root(new);
        let spec = root.get("spec");
        let mut warnings = Vec::new();
        for (direction, peers) in [("ingress", "from"), ("egress", "to")] {
            for rule in spec.get(direction).items() {
                for peer in rule.get(peers).items() {
                    let block = peer.get("ipBlock");
                    warnings.extend(crate::warnings::cidr(&block.get("cidr")));
                    warnings.extend(block.get("except").items().filter_map(|at| crate::warnings::cidr(&at)));
                }
            }
        }
        warnings
    }

    fn columns(&self) -> &[Column] {
        POLICY_COLUMNS
    }
}

const POLICY_COLUMNS: &[Column] = &[
    NAME,
    string(
        "Pod-Selector",
        "Selector of the pods that the policy applies to.",
        Field("/spec/podSelector", selector_text),
    ),
    AGE,
];

fn policy_port(errors: &mut Errors, at: &At<'_, '_>) {
    let (port, end) = (at.get("port"), at.get("endPort"));
    errors.optional_one_of(&at.get("protocol"), &["TCP", "UDP", "SCTP"]);
    match port.value() {
        None if end.present() => errors.invalid(&end, "may not be specified when `port` is not specified"),
        None => {}
        Some(Value::String(_)) => {
            if end.present() {
                errors.invalid(&end, "may not be specified when `port` is non-numeric");
            }
            errors.text(&port, text::port_name(port.text()));
        }
        Some(_) => {
            port_number(errors, &port);
            if end.int() < port.int() && end.present() {
                let why = "must be greater than or equal to `port`";
                errors.push(FieldError::invalid(end.path(), port.json(), why));
            }
            port_number(errors, &end);
        }
    }
}

fn policy_peer(errors: &mut Errors, at: &At<'_, '_>) {
    let block = at.get("ipBlock");
    let mut selectors = 0;
    for field in ["podSelector", "namespaceSelector"] {
        let chosen = at.get(field);
        selectors += usize::from(chosen.present());
        selector::validate(errors, &chosen);
    }
    if block.present() {
        ip_block(errors, &block);
    }
    if selectors == 0 && !block.present() {
        errors.required(at, "must specify a peer");
    } else if selectors > 0 && block.present() {
        errors.forbidden(at, "may not specify both ipBlock and another peer");
    }
}

/// Parses a CIDR: the address as a number (that of IPv4 in the upper 32 bits), the prefix length, and whether it is IPv4.
fn parse_cidr(text: &str) -> Option<(u128, u32, bool)> {
    let (address, bits) = text.split_once('/')?;
    let bits: u32 = bits.parse().ok()?;
    Some(match address.parse().ok()? {
        IpAddr::V4(v4) => (u128::from(u32::from(v4)) << 96, bits, true),
        IpAddr::V6(v6) => (u128::from(v6), bits, false),
    })
}

fn ip_block(errors: &mut Errors, at: &At<'_, '_>) {
    let cidr = at.get("cidr");
    errors.required_text(&cidr, text::cidr);
    let Some((base, bits, is_ipv4)) = parse_cidr(cidr.text()) else { return };
    for except in at.get("except").items() {
        errors.text(&except, text::cidr(except.text()));
        let Some((address, except_bits, except_is_ipv4)) = parse_cidr(except.text()) else { continue };
        let differ = base ^ address;
        let outside = bits > 0 && differ.checked_shr(128 - bits).unwrap_or(0) != 0;
        if except_is_ipv4 != is_ipv4 || outside || except_bits <= bits {
            errors.invalid(&except, "must be a strict subset of `cidr`");
        }
    }
}

/// Ingresses.
#[derive(Debug, Default)]
pub struct Ingress;

/// Sequences that the path of an Ingress must not contain.
const NOT_IN_PATH: &[&str] = &["//", "/./", "/../", "%2f", "%2F"];
/// Sequences that the path of an Ingress must not end with.
const NOT_AT_END: &[&str] = &["/..", "/."];
/// Maximum length of the addresses in a table.
const ADDRESS_WIDTH: usize = 16;

impl Strategy for Ingress {
    fn warnings(&self, new: &Value, old: Option<&Value>) -> Vec<String> {
        let has_annotation = new["metadata"]["annotations"].get(INGRESS_CLASS).is_some();
        let is_outdated = old.is_none() && has_annotation && new["spec"]["ingressClassName"].is_null();
        let warning = || {
            format!("annotation {INGRESS_CLASS:?} is deprecated, please use 'spec.ingressClassName' instead")
        };
        Vec::from_iter(is_outdated.then(warning))
    }

    fn validate(&self, object: &Value) -> Vec<FieldError> {
        let mut errors = Errors::new();
        let root = At::root(object);
        let spec = root.get("spec");
        let (rules, backend) = (spec.get("rules"), spec.get("defaultBackend"));
        if rules.is_empty() && !backend.present() {
            let why = "either `defaultBackend` or `rules` must be specified";
            errors.push(FieldError::invalid(spec.path(), rules.json(), why));
        }
        if backend.present() {
            ingress_backend(&mut errors, &backend);
        }
        for rule in rules.items() {
            let host = rule.get("host");
            if host.text().parse::<IpAddr>().is_ok() {
                errors.invalid(&host, "must be a DNS name, not an IP address");
            }
            errors.optional_text(&host, host_name);
            let http = rule.get("http");
            if http.present() {
                ingress_paths(&mut errors, &http.get("paths"));
            }
        }
        for tls in spec.get("tls").items() {
            tls.get("hosts").items().for_each(|host| errors.text(&host, host_name(host.text())));
            errors.optional_text(&tls.get("secretName"), |name| dns1123_subdomain(name, false));
        }
        let class = spec.get("ingressClassName");
        if class.present() {
            errors.text(&class, dns1123_subdomain(class.text(), false));
        }
        errors.done()
    }

    fn validate_create(&self, object: &Value) -> Vec<FieldError> {
        let mut errors = Errors::new();
        let root = At::root(object);
        let (metadata, spec) = (root.get("metadata"), root.get("spec"));
        let (class, annotations) = (spec.get("ingressClassName"), metadata.get("annotations"));
        let annotation = annotations.get(INGRESS_CLASS);
        if annotation.present() && class.present() && annotation.text() != class.text() {
            let path = skep_object::Path::new("annotations").child(INGRESS_CLASS);
            let why = "must match `ingressClassName` when both are specified";
            errors.push(FieldError::invalid(path, annotation.json(), why));
        }
        errors.done()
    }

    fn validate_status_update(&self, new: &Value, _old: &Value) -> Vec<FieldError> {
        let mut errors = Errors::new();
        let root = At::root(new);
        let status = root.get("status");
        let balancer = status.get("loadBalancer");
        for point in balancer.get("ingress").items() {
            let host = point.get("hostname");
            errors.optional_text(&point.get("ip"), text::ip);
            errors.optional_text(&host, |host| dns1123_subdomain(host, false));
            if host.text().parse::<IpAddr>().is_ok() {
                errors.invalid(&host, "must be a DNS name, not an IP address");
            }
        }
        errors.done()
    }

    fn columns(&self) -> &[Column] {
        INGRESS_COLUMNS
    }
}

const INGRESS_COLUMNS: &[Column] = &[
    NAME,
    string("Class", "Name of the IngressClass.", Field("/spec/ingressClassName", class_cell)),
    string("Hosts", "Host names of requests.", Field("/spec/rules", |rules| hosts(rules).into())),
    string(
        "Address",
        "Addresses of the load balancer.",
        Field("/status/loadBalancer", |b| addresses(b).into()),
    ),
    string("Ports", "Open ports.", Field("/spec/tls", ports_cell)),
    AGE,
];

fn class_cell(class: &At<'_, '_>) -> Value {
    if class.present() { class.text().into() } else { "<none>".into() }
}

fn ports_cell(tls: &At<'_, '_>) -> Value {
    if tls.is_empty() { "80".into() } else { "80, 443".into() }
}

/// Validates a DNS name whose first label may be `*`.
fn host_name(host: &str) -> Vec<String> {
    if !host.contains('*') {
        return dns1123_subdomain(host, false);
    }
    let valid = host.len() <= 253
        && host.strip_prefix("*.").is_some_and(|rest| dns1123_subdomain(rest, false).is_empty());
    if valid {
        return Vec::new();
    }
    vec![
        "a wildcard DNS-1123 subdomain must start with '*.', followed by a valid DNS subdomain, which must consist of \
         lower case alphanumeric characters, '-' or '.' and end with an alphanumeric character (e.g. '*.example.com', \
         regex used for validation is '\\*\\.[a-z0-9]([-a-z0-9]*[a-z0-9])?(\\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*')"
            .into(),
    ]
}

fn ingress_paths(errors: &mut Errors, paths: &At<'_, '_>) {
    if paths.is_empty() {
        errors.required(paths, "");
    }
    for entry in paths.items() {
        let (path, kind) = (entry.get("path"), entry.get("pathType"));
        if !kind.present() {
            errors.required(&kind, "pathType must be specified");
            continue;
        }
        let shown = |why: String| FieldError::invalid(path.path(), path.text().into(), why);
        let strict = matches!(kind.text(), "Exact" | "Prefix");
        if !strict && kind.text() != "ImplementationSpecific" {
            errors.not_supported(&kind, &["Exact", "ImplementationSpecific", "Prefix"]);
        } else if !path.text().starts_with('/') && (strict || !path.text().is_empty()) {
            errors.push(shown("must be an absolute path".into()));
        }
        if strict {
            let inside = NOT_IN_PATH.iter().filter(|part| path.text().contains(**part));
            errors.extend(inside.map(|part| shown(format!("must not contain '{part}'"))));
            let ends = NOT_AT_END.iter().filter(|end| path.text().ends_with(**end));
            errors.extend(ends.map(|end| shown(format!("cannot end with '{end}'"))));
        }
        ingress_backend(errors, &entry.get("backend"));
    }
}

fn ingress_backend(errors: &mut Errors, at: &At<'_, '_>) {
    let (resource, service) = (at.get("resource"), at.get("service"));
    let invalid = |why: &str| FieldError::invalid(at.path(), "".into(), why);
    match (resource.present(), service.present()) {
        (true, true) => errors.push(invalid("cannot set both resource and service backends")),
        (true, false) => reference(errors, &resource),
        (false, true) => {
            errors.required_text(&service.get("name"), |name| dns1123_label(name, false));
            let port = service.get("port");
            let (name, number) = (port.get("name"), port.get("number"));
            match (!name.is_empty(), !number.is_empty()) {
                (true, true) => errors.push(invalid("cannot set both port name & port number")),
                (true, false) => errors.text(&name, text::port_name(name.text())),
                (false, true) => port_number(errors, &number),
                (false, false) => errors.required(at, "port name or number is required"),
            }
        }
        (false, false) => errors.push(invalid("resource or service backend is required")),
    }
}

/// Validates a reference to another object by group, kind and name.
fn reference(errors: &mut Errors, at: &At<'_, '_>) {
    let group = at.get("apiGroup");
    if group.present() {
        errors.text(&group, dns1123_subdomain(group.text(), false));
    }
    for field in ["kind", "name"] {
        errors.required_text(&at.get(field), |text| path_segment(text, false));
    }
}

fn hosts(rules: &At<'_, '_>) -> String {
    const SHOWN: usize = 3;
    let (mut list, mut more) = (Vec::new(), false);
    for rule in rules.items() {
        more |= list.len() == SHOWN;
        let host = rule.get("host").text();
        if !more && !host.is_empty() {
            list.push(host);
        }
    }
    match (list.is_empty(), more) {
        (true, _) => "*".into(),
        (false, true) => format!("{} + {} more...", list.join(","), rules.len() - SHOWN),
        (false, false) => list.join(","),
    }
}

fn addresses(balancer: &At<'_, '_>) -> String {
    let points = balancer.get("ingress");
    let ip_or_hostname =
        |point: At<'_, '_>| match point.value().and_then(|p| p.get("ip")).and_then(Value::as_str) {
            Some(ip) if !ip.is_empty() => ip.to_owned(),
            _ => point.get("hostname").text().to_owned(),
        };
    let all: BTreeSet<String> = points.items().map(ip_or_hostname).filter(|text| !text.is_empty()).collect();
    let text = all.into_iter().collect::<Vec<_>>().join(",");
    match text.get(..ADDRESS_WIDTH - 3) {
        Some(start) if text.len() > ADDRESS_WIDTH => format!("{start}..."),
        _ => text,
    }
}

/// IngressClasses.
#[derive(Debug, Default)]
pub struct IngressClass;

/// Maximum length of a controller's name.
const CONTROLLER_MAX: usize = 250;
/// The annotation of the default class of Ingresses.
pub const DEFAULT_INGRESS_CLASS: &str = "ingressclass.kubernetes.io/is-default-class";

impl Strategy for IngressClass {
    fn validate(&self, object: &Value) -> Vec<FieldError> {
        let mut errors = Errors::new();
        let root = At::root(object);
        let spec = root.get("spec");
        let (controller, parameters) = (spec.get("controller"), spec.get("parameters"));
        if controller.text().len() > CONTROLLER_MAX {
            errors.push(FieldError::too_long(controller.path(), CONTROLLER_MAX));
        }
        domain_path(&mut errors, &controller);
        if parameters.present() {
            reference(&mut errors, &parameters);
            let (scope, namespace) = (parameters.get("scope"), parameters.get("namespace"));
            match scope.text() {
                "Namespace" if !namespace.present() => {
                    errors.required(&namespace, "`parameters.scope` is set to 'Namespace'");
                }
                "Namespace" => errors.text(&namespace, dns1123_label(namespace.text(), false)),
                "Cluster" if namespace.present() => {
                    errors.forbidden(&namespace, "`parameters.scope` is set to 'Cluster'");
                }
                "Cluster" => {}
                _ => errors.one_of(&scope, &["Cluster", "Namespace"]),
            }
        }
        errors.done()
    }

    fn validate_update(&self, new: &Value, old: &Value) -> Vec<FieldError> {
        let mut errors = Errors::new();
        let (new, old) = (At::root(new), At::root(old));
        let (new, old) = (new.get("spec"), old.get("spec"));
        let (is, was) = (new.get("controller"), old.get("controller"));
        if is.text() != was.text() {
            errors.push(FieldError::invalid(is.path(), is.text().into(), IMMUTABLE));
        }
        errors.done()
    }

    fn columns(&self) -> &[Column] {
        CLASS_COLUMNS
    }
}

const CLASS_COLUMNS: &[Column] = &[
    name_column(Whole(|class| name_of_class(class, &[DEFAULT_INGRESS_CLASS]))),
    string("Controller", "The controller of the class.", Text("/spec/controller")),
    string("Parameters", "Object with further parameters.", Field("/spec/parameters", parameters_cell)),
    AGE,
];

fn parameters_cell(parameters: &At<'_, '_>) -> Value {
    if !parameters.present() {
        return "<none>".into();
    }
    let group = parameters.get("apiGroup");
    let dot = if group.present() { "." } else { "" };
    let (kind, name) = (parameters.get("kind").text(), parameters.get("name").text());
    format!("{kind}{dot}{}/{name}", group.text()).into()
}

/// Validates a name with a domain prefix, such as `example.com/path`.
fn domain_path(errors: &mut Errors, at: &At<'_, '_>) {
    let whole = at.text();
    if whole.is_empty() {
        return errors.required(at, "");
    }
    let parts = whole.split_once('/').filter(|(host, path)| !host.is_empty() && !path.is_empty());
    let Some((host, path)) = parts else {
        return errors.invalid(at, "must be a domain-prefixed path (such as \"acme.io/foo\")");
    };
    for message in dns1123_subdomain(host, false) {
        errors.push(FieldError::invalid(at.path(), host.into(), message));
    }
    let allowed = |b: u8| b.is_ascii_alphanumeric() || b"/-._~%!$&'()*+,;=:".contains(&b);
    if !path.bytes().all(allowed) {
        let why = "Invalid path (regex used for validation is '[A-Za-z0-9/\\-._~%!$&'()*+,;=:]+')";
        errors.push(FieldError::invalid(at.path(), path.into(), why));
    }
}

#[cfg(test)]
mod tests;
