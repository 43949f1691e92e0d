//! The protections that an Ingress gets without asking; for the checks before an upgrade or a migration.

use super::Ingresses;
use crate::inputs::{Inputs, NGINX_PREFIX};
use crate::{Key, Kind, class, pod};

/// Such a protection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Implied {
    /// Its class does not get the shared address.
    NoAddress,
    /// Plain HTTP is redirected.
    Redirect,
    /// The default of ingress-nginx for `Strict-Transport-Security`.
    Hsts,
    /// The default of ingress-nginx for the size of bodies.
    BodyLimit,
    /// A backend or a login server is verified by the system's CAs.
    Verification,
}

impl Implied {
    /// What it does, as a sentence about some Ingresses.
    pub fn effect(self) -> &'static str {
        match self {
            Implied::NoAddress => {
                "These Ingresses are not served, because their class may be meant for an inner network."
            }
            Implied::Redirect => "These Ingresses redirect HTTP to HTTPS for their hosts with TLS.",
            Implied::Hsts => "These Ingresses send HSTS for a year, with subdomains, as ingress-nginx does.",
            Implied::BodyLimit => "These Ingresses refuse bodies above 1 MiB, as ingress-nginx does.",
            Implied::Verification => {
                "These Ingresses verify their backends or login servers with the system's CAs."
            }
        }
    }

    /// How to do without it, as a sentence.
    pub fn remedy(self) -> String {
        let annotation = match self {
            Implied::NoAddress => {
                return format!(
                    "Give the class its own address, or annotate it with {}=true if any client of the shared address may reach them.",
                    pod::SHARED_ADDRESS
                );
            }
            Implied::Redirect => format!("{}=false", pod::HTTPS_REDIRECT),
            Implied::Hsts => format!("{}=max-age=0", pod::HSTS),
            Implied::BodyLimit => format!("{NGINX_PREFIX}proxy-body-size=0"),
            Implied::Verification => format!("{}=false", pod::VERIFY_SERVERS),
        };
        format!("To do without that, annotate them or their class with {annotation}.")
    }
}

impl Ingresses {
    pub(crate) fn implied(&self, key: &Key, inputs: &Inputs) -> Vec<Implied> {
        let Some(ingress) = self.all.get(key) else { return Vec::new() };
        let is_undecided = |name: &str| {
            inputs
                .get(&Kind::IngressClass.key("", name))
                .is_some_and(|input| class::is_undecided(name, &input))
        };
        let has_tls = |host: &str| self.claims(host).iter().any(|claim| claim.site.has_tls);
        let redirects =
            ingress.switches.implies_redirect && ingress.sites.iter().any(|site| has_tls(&site.host));
        let address = ingress.class.as_deref().is_some_and(is_undecided).then_some(Implied::NoAddress);
        address
            .into_iter()
            .chain(redirects.then_some(Implied::Redirect))
            .chain(ingress.implied.clone())
            .collect()
    }
}
