//! What happens to a request, as steps for `kubectl skep trace`.

use crate::refusal::Refusal;
use crate::routing::NO_ROUTE;
use crate::target;
use crate::worker::Shared;
use http::request::Parts;
use skep_reports::{TraceReport, TraceService, TraceStep};
use skep_routes::Name;
use skep_routes::path::Path;
use skep_routes::table::{Entry, Filter, Mode, PathMatch, Rule};

/// The steps of a request to a port of the pod. The report's destination is an endpoint of the backend with the highest weight,
/// and its Service is the first one without endpoints.
pub(crate) fn trace(shared: &Shared, pod_port: u16, head: &Parts) -> TraceReport {
    let mut report = TraceReport::default();
    if let Err(last) = add_steps(shared, pod_port, head, &mut report) {
        report.steps.push(*last);
    }
    report
}

/// # Errors
/// With the step at which the request ends without a backend.
fn add_steps(
    shared: &Shared,
    pod_port: u16,
    head: &Parts,
    report: &mut TraceReport,
) -> Result<(), Box<TraceStep>> {
    let refused = |Refusal { status, cause }: Refusal| {
        TraceStep::fail("route", format!("the gateway answers {status}: {cause}"), "change the URL")
    };
    let host =
        target::host(head.uri.authority().map_or("", |authority| authority.as_str())).map_err(refused)?;
    let routing = shared.routing.borrow().clone();
    let is_tls = head.uri.scheme_str() == Some("https");
    let port =
        routing.table.serving(pod_port, &host).filter(|port| port.is_tls == is_tls).ok_or_else(|| {
            let finding = format!("the port has no listener for {}", if is_tls { "HTTPS" } else { "HTTP" });
            TraceStep::fail("listener", finding, "change the URL, or the listeners of the Gateway")
        })?;
    let found = port.listener(&host);
    let (listener, finding) = match (&port.gateway, found) {
        (Some(name), Some(one)) => {
            (one, format!("the listener {} of Gateway {name} serves {host}", one.name))
        }
        (None, Some(one)) if one.name.is_empty() => {
            (one, "Ingresses without a host get the request".to_owned())
        }
        (None, Some(one)) => (one, format!("Ingresses have the host {}", one.name)),
        (Some(name), None) => {
            let finding = format!("no listener of Gateway {name} has the host {host}");
            return Err(TraceStep::fail("listener", finding, "add one, or correct the URL").into());
        }
        (None, None) => {
            let finding = format!("no Ingress of the gateway's class has the host {host}");
            return Err(
                TraceStep::fail("listener", finding, "compare it with `kubectl get ingress -A`").into()
            );
        }
    };
    report.steps.push(TraceStep::pass("listener", finding));
    if is_tls && listener.mode != Mode::Passthrough {
        report.steps.push(certificate(shared, listener.certificates.iter().chain(&port.certificates), &host));
    }
    let entry = match listener.mode {
        Mode::Http => routing
            .entry(listener, &host, &Path::new(head.uri.path()).map_err(|why| refused(why.into()))?, head)
            .map(|(entry, _)| entry),
        _ => listener.hosts_for(&host).next().and_then(|host| host.first()).ok_or(NO_ROUTE),
    };
    let entry = entry.map_err(|refusal| match refusal == NO_ROUTE {
        true => TraceStep { remedy: "add a path to an Ingress or a route".to_owned(), ..refused(refusal) },
        false => refused(refusal),
    })?;
    report.steps.push(TraceStep::pass("route", matched(entry)));
    add_rule(shared, &entry.rule, report)
}

fn matched(entry: &Entry) -> String {
    let (kind, text) = match &entry.path {
        PathMatch::Exact(text) => ("path", &**text),
        PathMatch::Prefix(text) | PathMatch::Start(text) => {
            ("prefix", if text.is_empty() { "/" } else { &**text })
        }
        PathMatch::Pattern(pattern) => ("expression", pattern.0.as_str()),
    };
    let more = if entry.conditions.is_empty() { "" } else { " and further conditions" };
    format!("{} matches by the {kind} {text}{more}", entry.rule.route)
}

/// The best of some certificates for a host.
fn certificate<'a>(shared: &Shared, secrets: impl Iterator<Item = &'a Name>, host: &str) -> TraceStep {
    const STAGE: &str = "certificate";
    let of = |name: &Name| {
        let fail = |fault: &str| {
            let remedy = "see the events of the Ingress or Gateway, or replace the certificate";
            TraceStep::fail(STAGE, format!("Secret {name} {fault}"), remedy)
        };
        let pair = shared.secrets.certificate(name);
        let parsed = pair
            .as_ref()
            .and_then(|pair| Some((pair, x509_parser::parse_x509_certificate(pair.0.cert.first()?).ok()?.1)));
        let (pair, parsed) = parsed.ok_or_else(|| fail("is missing or has no usable certificate yet"))?;
        if !pair.is_for(host) {
            return Err(fail(&format!("has a certificate that is not for {host}")));
        }
        let end = jiff::Timestamp::from_second(parsed.validity().not_after.timestamp()).unwrap_or_default();
        if !parsed.validity().is_valid() {
            return Err(fail(&format!("has a certificate that is not valid now; its end is {end}")));
        }
        Ok(TraceStep::pass(
            STAGE,
            format!("Secret {name} has a certificate of {} until {end}", parsed.issuer()),
        ))
    };
    let best = secrets.map(of).reduce(Result::or);
    best.map(|step| step.unwrap_or_else(|failure| failure)).unwrap_or_else(|| {
        let remedy = "add the annotation gateway.skep.dev/acme=true, or name a Secret";
        TraceStep::fail(STAGE, format!("{host} has no certificate"), remedy)
    })
}

fn add_rule(shared: &Shared, rule: &Rule, report: &mut TraceReport) -> Result<(), Box<TraceStep>> {
    let Name { namespace, name } = &rule.route.name;
    let kind = rule.route.kind.name().to_lowercase();
    let describe = format!("`kubectl describe {kind} -n {namespace} {name}` shows why");
    for filter in &rule.filters {
        // No values, which may be credentials.
        let effect = match filter {
            Filter::Respond(status) => {
                return Err(
                    TraceStep::fail("route", format!("the gateway answers {status}"), describe).into()
                );
            }
            Filter::Redirect(to) => {
                return Err(TraceStep::pass("filter", format!("the answer is {}", to.status)).into());
            }
            Filter::Sources(_) => "only some addresses of clients are admitted",
            Filter::RateLimit(_) => "the rate of requests is limited",
            Filter::BodyLimit(_) => "the size of the body is limited",
            Filter::CollectBody(_) | Filter::HashBy(_) => continue,
            Filter::Answer(answer) => {
                return Err(TraceStep::pass("filter", format!("the answer is {}", answer.status)).into());
            }
            Filter::ClientCertificate(_) => "the client's certificate is checked",
            Filter::Block(_) if filter.is_guard() => {
                "a snippet, a Middleware or a check of the host may answer the request"
            }
            Filter::Block(_) | Filter::Header(_) | Filter::RewriteTarget(_) => {
                "headers or the path may be changed"
            }
            Filter::Cors(_) => "the gateway decides about cross-origin requests",
            Filter::BasicAuth(_) => "the client needs a password",
            Filter::ExternalAuth(_) => "another server authenticates the client",
            Filter::HideErrors(_) => "some errors of the backend are replaced by the gateway's own",
            Filter::RequestHeaders(_) => "headers of the request are changed",
            Filter::ResponseHeaders(_) => "headers of the response are changed",
            Filter::RewriteHost(_) => "the host is rewritten",
            Filter::RewritePath(_) => "the path is rewritten",
            Filter::Mirror(_) => "copies go to another Service",
        };
        report.steps.push(TraceStep::pass("filter", effect));
    }
    let mut backends: Vec<_> = rule.backends.iter().filter(|backend| backend.weight > 0).collect();
    backends.sort_by_key(|backend| std::cmp::Reverse(backend.weight));
    let total: u64 = backends.iter().map(|backend| u64::from(backend.weight)).sum();
    if total == 0 {
        return Err(TraceStep::fail("backend", "the rule has no backend with a weight", "add one").into());
    }
    for backend in backends {
        let share = match u64::from(backend.weight) {
            all if all == total => "the request".to_owned(),
            part => format!("{part} of {total} requests"),
        };
        let Some(upstream) = &backend.upstream else {
            report.steps.push(TraceStep::fail(
                "backend",
                format!("an invalid backend gets {share}"),
                &describe,
            ));
            continue;
        };
        if let Some((host, port)) = &upstream.external {
            report.steps.push(TraceStep::pass(
                "backend",
                format!("{host}:{port} gets {share}, by the ExternalName {}", upstream.service),
            ));
            continue;
        }
        let (service, [reachable, excluded]) = (&upstream.service, shared.endpoints.addresses(upstream));
        report.destination = report.destination.or(reachable.first().or(excluded.first()).copied());
        let gets = format!("Service {service} gets {share}");
        let with = match reachable.len() + excluded.len() {
            1 => format!("{gets}, with 1 endpoint"),
            count => format!("{gets}, with {count} endpoints"),
        };
        report.steps.push(match (&*reachable, &*excluded) {
            ([], []) => {
                let Name { namespace, name } = service;
                let remedy = format!("find the cause with `kubectl skep why -n {namespace} service/{name}`");
                let (namespace, name) = (namespace.to_string(), name.to_string());
                report.service.get_or_insert(TraceService { namespace, name, ..TraceService::default() });
                TraceStep::without_endpoint("backend", format!("{gets}, but has no ready endpoint"), remedy)
            }
            (_, []) => TraceStep::pass("backend", with),
            ([], _) => TraceStep::unknown(
                "backend",
                format!("{with}, but no node with an endpoint answers"),
                "check these nodes and the network; `kubectl skep status` shows the exclusions",
            ),
            (_, [one]) => TraceStep::pass(
                "backend",
                format!("{with}, of which {one} is excluded: its node does not answer"),
            ),
            (_, [one, ..]) => TraceStep::pass(
                "backend",
                format!(
                    "{with}, of which {} are excluded, such as {one}: their nodes do not answer",
                    excluded.len()
                ),
            ),
        });
    }
    Ok(())
}
