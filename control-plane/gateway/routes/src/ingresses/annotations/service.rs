//! The annotations that ingress controllers read from the Service of a backend. Errors are phrases for an event.

use super::foreign::{Foreign, referenced};
use super::unknown::{self, Loss};
use super::{Context, tls};
use crate::Kind;
use crate::inputs::NGINX_PREFIX;
use crate::services::{Service, TRAEFIK_PREFIX};
use crate::table::{BackendTls, Block, Filter, Location, Part, Redirect, Test};
use http::{HeaderName, StatusCode};

/// What these annotations ask for.
#[derive(Default)]
pub(in crate::ingresses) struct ServiceSettings {
    /// The Middlewares.
    pub(in crate::ingresses) filter: Option<Filter>,
    /// Whether the endpoints speak TLS, if an annotation says so.
    pub(in crate::ingresses) is_tls: Option<bool>,
    pub(in crate::ingresses) is_http2: bool,
    /// How they are verified then.
    pub(in crate::ingresses) tls: Option<BackendTls>,
    /// The name of the cookie that keeps a client at one endpoint.
    pub(in crate::ingresses) cookie: Option<String>,
    /// What has no effect, and no bearing on access.
    pub(in crate::ingresses) ignored: Vec<String>,
}

impl ServiceSettings {
    pub(in crate::ingresses) fn read(
        service: &Service,
        context: &mut Context<'_, '_>,
    ) -> Result<Self, String> {
        let (mut settings, mut is_sticky, mut cookie) = (Self::default(), false, "_endpoint");
        for (key, value) in &service.annotations {
            let of_traefik = key.strip_prefix(TRAEFIK_PREFIX).unwrap_or_default();
            match (of_traefik.strip_prefix("service.").unwrap_or_default(), value.trim()) {
                (_, "") => {}
                ("serversscheme", scheme @ ("http" | "https" | "h2c")) => {
                    (settings.is_tls, settings.is_http2) = (Some(scheme == "https"), scheme == "h2c");
                }
                ("sticky.cookie", value) => is_sticky = value != "false",
                ("sticky.cookie.name", name) if name.len() <= 256 && name.parse::<HeaderName>().is_ok() => {
                    cookie = name
                }
                ("middlewares", references) => {
                    let mut foreign = Foreign::default();
                    foreign.add_all(key, references, context)?;
                    let redirect = foreign.is_secure.then(to_https);
                    settings.filter = Block::of(redirect.into_iter().chain(foreign.filters).collect());
                }
                ("serverstransport", reference) => {
                    let (input, name) = referenced(Kind::ServersTransport, reference, None, context)
                        .map_err(|fault| format!("{fault}; create it, or remove {key}"))?;
                    let own = &context.name.namespace;
                    settings.tls = Some(tls::of_transport(&name, &input.spec, own, &mut settings.ignored)?);
                }
                // Their own controllers read these only from Ingresses.
                _ if key.starts_with(NGINX_PREFIX) || of_traefik.starts_with("router.") => {
                    settings.ignored.push(key.clone())
                }
                (_, value) => match unknown::loss(key, value) {
                    Loss::Nothing => {}
                    Loss::Feature => settings.ignored.push(key.clone()),
                    Loss::Protection => return Err(unknown::refusal(key)),
                },
            }
        }
        settings.cookie = is_sticky.then(|| cookie.to_owned());
        Ok(settings)
    }
}

fn to_https() -> Filter {
    let location = Location::Edited { is_https: Some(true), host: None, port: None, path: None };
    let redirect = Filter::Redirect(Box::new(Redirect { status: StatusCode::PERMANENT_REDIRECT, location }));
    Block::filter(Some(Test::Equals([Part::Scheme].into(), "https".to_owned())), true, vec![redirect])
}
