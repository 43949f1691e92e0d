//! The rules of a route, with their backends.

use super::matches::{Match, Matches, Precedence};
use super::{filters, policy};
use crate::gateway_api::{FilterSpec, MirrorSpec, PolicySpec, Reference, RetrySpec, RouteSpec, RuleSpec};
use crate::input::Input;
use crate::inputs::Reader;
use crate::problem::Problem;
use crate::table::{Backend, Entry, Filter, Mirror, Retry, Rule, Timeouts, Trust, Upstream};
use crate::{Key, Kind, Name, rate_limit};
use http::StatusCode;
use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

/// Limit of the retries of a request, which multiply the load of a backend that fails.
const MAX_RETRIES: u32 = 10;

/// What the rules of a route result in.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Rules {
    pub(super) entries: Box<[(Precedence, Arc<Entry>)]>,
    /// Whether any rule is valid.
    pub(crate) has_valid: bool,
    /// The invalid rules.
    pub(crate) invalid: Option<Box<Problem>>,
    /// The first reference that leads nowhere.
    pub(crate) unresolved: Option<Box<Problem>>,
    /// The BackendTLSPolicies that target its backends.
    pub(crate) policies: Vec<Name>,
    /// The ConfigMaps of those that apply.
    pub(super) references: Vec<Key>,
}

struct Builder<'a, 'b> {
    key: &'a Key,
    reader: &'a mut Reader<'b>,
    rules: Rules,
}

impl Rules {
    /// An invalid rule answers 500, so that its requests do not reach a more general rule.
    pub(super) fn new(key: &Key, input: &Input<RouteSpec>, reader: &mut Reader) -> Self {
        let limits = rate_limit::filters(&input.annotations);
        let mut builder = Builder { key, reader, rules: Rules::default() };
        let (mut matches, mut entries, mut errors) = (Matches::default(), Vec::new(), Vec::new());
        for (index, spec) in or_default(&input.spec.rules).iter().enumerate() {
            let rule = limits.clone().and_then(|limits| builder.rule(spec, limits));
            let mut error = rule.as_ref().err().cloned();
            let failing =
                |_| Rule::answering(key.clone(), Filter::Respond(StatusCode::INTERNAL_SERVER_ERROR));
            let rule = Arc::new(rule.unwrap_or_else(failing));
            let mut has_match = false;
            for spec in or_default(&spec.matches).iter() {
                match if key.kind == Kind::GrpcRoute { matches.grpc(spec) } else { matches.http(spec) } {
                    Ok(Match { precedence, path, conditions }) => {
                        let entry = Entry { path, conditions: conditions.into(), rule: rule.clone() };
                        entries.push((precedence, Arc::new(entry)));
                        has_match = true;
                    }
                    Err(new) => error = error.or(Some(new)),
                }
            }
            builder.rules.has_valid |= has_match && !matches!(*rule.filters, [Filter::Respond(_)]);
            errors.extend(error.map(|error| format!("Dropped Rule {index}: {error}")));
        }
        let invalid =
            (!errors.is_empty()).then(|| Box::new(Problem::new("UnsupportedValue", errors.join(". "))));
        Rules { entries: entries.into(), invalid, ..builder.rules }
    }
}

/// The items of a list that stands for one item with default values if it is empty.
fn or_default<T: Clone + Default>(items: &[T]) -> Cow<'_, [T]> {
    if items.is_empty() { vec![T::default()].into() } else { items.into() }
}

fn duration(text: Option<&str>) -> Result<Option<Duration>, String> {
    let parse = |text| skep_object::duration::parse(text).map_err(|_| format!("{text:?} is no duration"));
    text.map(parse).transpose()
}

fn retry(spec: &RetrySpec) -> Result<Box<Retry>, String> {
    Ok(Box::new(Retry {
        attempts: spec.attempts.map_or(1, |attempts| attempts.min(MAX_RETRIES.into()) as u32),
        codes: spec.codes.iter().filter_map(|code| StatusCode::from_u16(*code).ok()).collect(),
        backoff: duration(spec.backoff.as_deref())?.unwrap_or_default(),
    }))
}

impl Builder<'_, '_> {
    fn rule(&mut self, spec: &RuleSpec, mut filters: Vec<Filter>) -> Result<Rule, String> {
        filters.extend(self.filters(&spec.filters)?);
        let backend = |reference: &Reference| {
            let weight = reference.weight.unwrap_or(1).min(1_000_000);
            Ok(Backend {
                weight,
                upstream: self.upstream(reference),
                filters: self.filters(&reference.filters)?.into(),
            })
        };
        let backends: Box<[Backend]> = spec.backends.iter().map(backend).collect::<Result<_, String>>()?;
        // The eBPF programs choose among all endpoints alike.
        let mut weights = backends.iter().map(|backend| backend.weight).filter(|weight| *weight > 0);
        if matches!(self.key.kind, Kind::TcpRoute | Kind::UdpRoute)
            && weights.next().is_some_and(|first| weights.any(|weight| weight != first))
        {
            return Err("backends of TCP and UDP cannot have different weights, except 0".to_owned());
        }
        let (request, attempt) = (
            duration(spec.timeouts.request.as_deref())?,
            duration(spec.timeouts.backend_request.as_deref())?,
        );
        Ok(Rule {
            filters: filters.into(),
            backends,
            timeouts: Timeouts { request, attempt, ..Timeouts::default() },
            retry: spec.retry.as_ref().map(retry).transpose()?,
            ..Rule::of(self.key.clone())
        })
    }

    fn filters(&mut self, specs: &[FilterSpec]) -> Result<Vec<Filter>, String> {
        let mut all = Vec::new();
        for spec in specs {
            match spec.kind.as_str() {
                "RequestHeaderModifier" => {
                    all.push(Filter::RequestHeaders(filters::header_edit(&spec.request_headers)?));
                }
                "ResponseHeaderModifier" => {
                    all.push(Filter::ResponseHeaders(filters::header_edit(&spec.response_headers)?));
                }
                "RequestRedirect" => all.push(filters::redirect(&spec.redirect)?),
                "URLRewrite" => all.extend(filters::rewrite(&spec.rewrite)?),
                "RequestMirror" => all.extend(self.mirror(&spec.mirror)),
                "CORS" => all.push(filters::cors(&spec.cors)?),
                other => return Err(format!("the filter {other} is not supported; remove it")),
            }
        }
        // A redirect ends the handling, and its response gets the headers of the other filters.
        all.sort_by_key(|filter| matches!(filter, Filter::Redirect(_)));
        Ok(all)
    }

    fn mirror(&mut self, spec: &MirrorSpec) -> Option<Filter> {
        let (part, of): (u32, u32) = match &spec.fraction {
            Some(fraction) => (fraction.numerator?, fraction.denominator.unwrap_or(100)),
            None => (spec.percent.unwrap_or(100), 100),
        };
        let per_million = (u64::from(part.min(of)) * 1_000_000).checked_div(of.into())? as u32;
        Some(Filter::Mirror(Box::new(Mirror { upstream: self.upstream(&spec.backend)?, per_million })))
    }

    fn upstream(&mut self, reference: &Reference) -> Option<Upstream> {
        let upstream = self.resolve(reference);
        if let (Err(problem), None) = (&upstream, &self.rules.unresolved) {
            self.rules.unresolved = Some(Box::new(problem.clone()));
        }
        upstream.ok()
    }

    fn resolve(&mut self, reference: &Reference) -> Result<Upstream, Problem> {
        let kind = self.key.kind;
        let service = self.reader.resolve(self.key, reference, Kind::Service, "InvalidKind")?;
        let protocol = if kind == Kind::UdpRoute { "UDP" } else { "TCP" };
        let port = self.reader.port(&service, reference.port, protocol)?;
        let mut tls = None;
        if !matches!(kind, Kind::TcpRoute | Kind::UdpRoute) {
            // The oldest policy for the port wins, or else the oldest for the Service.
            let policies =
                self.reader.naming::<PolicySpec>(Kind::BackendTlsPolicy, &service.namespace, &service.name);
            for section in [Some(port.name.as_str()), None] {
                let target = (&*service.name, section);
                for (name, policy) in
                    policies.iter().filter(|(_, one)| policy::targets(&one.spec).any(|t| t == target))
                {
                    tls.get_or_insert_with(|| Arc::new(policy::tls(name, &policy.spec)));
                    self.rules.policies.push(name.clone());
                }
            }
        }
        if let Some(Trust::ConfigMaps(names)) = tls.as_ref().map(|tls| &tls.trust) {
            self.rules
                .references
                .extend(names.iter().map(|name| Key { kind: Kind::ConfigMap, name: name.clone() }));
        }
        let is_http2 = kind == Kind::GrpcRoute || port.is_http2();
        Ok(Upstream { is_http2, tls, ..port.upstream(service) })
    }
}
