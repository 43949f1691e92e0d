//! Impersonation: the `Impersonate-*` headers (`kubectl --as`), and the permissions for it.
//!
//! The verb `impersonate` on a user allows it in all requests. Constrained impersonation takes two permissions: the verb
//! `impersonate:MODE` on the user, and `impersonate-on:MODE:VERB` on what the request is about.

use crate::authz::{Rbac, forbidden};
use crate::metrics::{Calls, digest};
use crate::recent::RecentAnswers;
use http::{HeaderMap, HeaderValue};
use skep_metrics::Exposition;
use skep_object::well_known::AUTHENTICATED_NODE;
use skep_object::{Status, names};
use skep_registry::hooks::{Authorizer, Decision, ImpersonatedUser};
use skep_registry::request::{RequestInfo, UserInfo, decode};
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

const EXTRA: &str = "impersonate-extra-";
const AUTHENTICATION: &str = "authentication.k8s.io";
/// Extra field with the names of the others, in the checks of [`Mode::AssociatedNode`].
const EXTRA_KEYS: &str = "authentication.kubernetes.io/associated-node-keys";

/// Maximum number of users whose mode is remembered, and for how long.
const REMEMBERED: (usize, Duration) = (10_000, Duration::from_secs(24 * 3600));

/// The kinds of impersonation, each with permissions of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mode {
    /// A service account impersonates the node of its pod.
    AssociatedNode,
    /// A user impersonates a node.
    ArbitraryNode,
    /// A user impersonates a service account.
    ServiceAccount,
    /// A user impersonates one that is neither a node nor a service account.
    UserInfo,
    /// A user impersonates any other, in all requests.
    Unconstrained,
}

/// In the order in which they are tried.
const MODES: [Mode; 5] =
    [Mode::AssociatedNode, Mode::ArbitraryNode, Mode::ServiceAccount, Mode::UserInfo, Mode::Unconstrained];

impl Mode {
    /// The name in verbs; none without a constraint.
    fn name(self) -> Option<&'static str> {
        match self {
            Mode::AssociatedNode => Some("associated-node"),
            Mode::ArbitraryNode => Some("arbitrary-node"),
            Mode::ServiceAccount => Some("serviceaccount"),
            Mode::UserInfo => Some("user-info"),
            Mode::Unconstrained => None,
        }
    }

    /// The name in metrics.
    fn label(self) -> &'static str {
        self.name().unwrap_or("legacy")
    }
}

/// What a server keeps of earlier impersonations.
pub(super) struct Impersonations {
    /// The mode that each user needed last. Most always need the same one, so that it is tried first.
    last_modes: RecentAnswers<Mode>,
    /// Requests.
    attempts: Calls,
    /// Checks of single permissions, of which a request needs several.
    checks: Calls,
}

impl Default for Impersonations {
    fn default() -> Self {
        let calls = || Calls::new(&["decision", "mode"]);
        Impersonations { last_modes: RecentAnswers::new(REMEMBERED.0), attempts: calls(), checks: calls() }
    }
}

impl Impersonations {
    /// Appends the metrics, with upstream's names and labels.
    pub(super) fn expose(&self, out: &mut Exposition) {
        for (calls, name, subject) in [
            (&self.attempts, "attempts", "Requests that impersonate a user"),
            (&self.checks, "authorization_attempts", "Checks of a permission to impersonate"),
        ] {
            calls.expose_counts(
                out,
                &format!("apiserver_impersonation_{name}_total"),
                &format!("{subject}."),
            );
            let help = format!("{subject}, by the time for the decision.");
            calls.expose_durations(out, &format!("apiserver_impersonation_{name}_duration_seconds"), &help);
        }
    }
}

/// The user to impersonate.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Impersonation {
    user: String,
    uid: String,
    groups: Vec<String>,
    extra: BTreeMap<String, Vec<String>>,
}

fn text(value: &HeaderValue) -> Result<String, Status> {
    let text = std::str::from_utf8(value.as_bytes()).map(str::to_owned);
    text.map_err(|_| Status::bad_request("the values of Impersonate-* headers must be UTF-8"))
}

/// Parses the headers; none without impersonation. As upstream, unknown `Impersonate-*` headers have no effect.
pub(super) fn requested(headers: &HeaderMap) -> Result<Option<Impersonation>, Status> {
    let first = |name: &str| headers.get(name).map_or(Ok(String::new()), text);
    let groups = headers.get_all("impersonate-group").iter().map(text).collect::<Result<_, _>>()?;
    let mut extra = BTreeMap::<String, Vec<String>>::new();
    for (name, value) in headers {
        if let Some(key) = name.as_str().strip_prefix(EXTRA) {
            extra.entry(decode(key)).or_default().push(text(value)?);
        }
    }
    let wanted =
        Impersonation { user: first("impersonate-user")?, uid: first("impersonate-uid")?, groups, extra };
    if wanted.user.is_empty() && wanted != Impersonation::default() {
        return Err(Status::bad_request(format!(
            "requested {} without impersonating a user name",
            printed(&wanted)
        )));
    }
    Ok(Some(wanted).filter(|wanted| !wanted.user.is_empty()))
}

/// The user as Go prints it, which upstream's message quotes.
fn printed(Impersonation { user, uid, groups, extra }: &Impersonation) -> String {
    let braced = |items: Vec<String>| {
        if items.is_empty() { "(nil)".to_owned() } else { format!("{{{}}}", items.join(", ")) }
    };
    let list = |texts: &[String]| {
        format!("[]string{}", braced(texts.iter().map(|text| format!("{text:?}")).collect()))
    };
    let extra = braced(extra.iter().map(|(key, values)| format!("{key:?}:{}", list(values))).collect());
    format!(
        "&user.DefaultInfo{{Name:{user:?}, UID:{uid:?}, Groups:{}, Extra:map[string][]string{extra}}}",
        list(groups)
    )
}

/// Namespace and name of the service account that authenticates with this user name; none for other names.
pub(super) fn service_account(user: &str) -> Option<(&str, &str)> {
    let (namespace, name) = user.strip_prefix("system:serviceaccount:")?.split_once(':')?;
    let is_valid =
        names::dns1123_label(namespace, false).is_empty() && names::dns1123_subdomain(name, false).is_empty();
    is_valid.then_some((namespace, name))
}

/// The name of the node that authenticates with this user name; none for other names.
fn node(user: &str) -> Option<&str> {
    user.strip_prefix("system:node:").filter(|name| names::dns1123_subdomain(name, false).is_empty())
}

/// Whether constrained impersonation can set an extra field: its key has the form `DOMAIN/PATH`, in lower case.
fn is_qualified((key, values): (&String, &Vec<String>)) -> bool {
    let is_path =
        |(domain, path): (&str, &str)| names::dns1123_subdomain(domain, false).is_empty() && !path.is_empty();
    key.split_once('/').is_some_and(is_path)
        && key.to_lowercase() == *key
        && !values.iter().any(String::is_empty)
}

/// Checks the permissions of a user in one mode.
struct Permissions<'a> {
    of: &'a UserInfo,
    mode: Mode,
    rbac: &'a Rbac,
    checks: &'a Calls,
}

impl Permissions<'_> {
    async fn check(&self, info: &RequestInfo) -> Result<(), Status> {
        let began = Instant::now();
        let (decision, result) = match self.rbac.authorize(self.of, info).await {
            Decision::Allow(_) => ("allowed", Ok(())),
            Decision::Deny(why) => ("denied", Err(forbidden(self.of, info, &why))),
        };
        self.checks.observe(&[decision, self.mode.label()], began.elapsed());
        result
    }
}

impl Impersonation {
    /// The impersonated user, if `by` has the permissions for it in a request.
    pub(super) async fn authorize(
        &self,
        by: &UserInfo,
        request: &RequestInfo,
        rbac: &Rbac,
        earlier: &Impersonations,
    ) -> Result<ImpersonatedUser, Status> {
        let (key, now) = (digest(by.name.as_bytes()), Instant::now());
        let last = earlier.last_modes.get(&key, now);
        let mut modes = MODES;
        modes.sort_by_key(|mode| Some(*mode) != last);
        let mut refused = None;
        for mode in modes.into_iter().filter(|mode| self.is_possible(*mode, by)) {
            match self.authorize_in(mode, by, request, rbac, &earlier.checks).await {
                Ok(user) => {
                    if last != Some(mode) {
                        earlier.last_modes.put(key, mode, now, REMEMBERED.1);
                    }
                    earlier.attempts.observe(&["allowed", mode.label()], now.elapsed());
                    let constraint = mode.name().map(|name| format!("impersonate:{name}"));
                    return Ok(ImpersonatedUser { user, constraint: constraint.unwrap_or_default() });
                }
                Err(status) => refused = refused.or(Some(status)),
            }
        }
        earlier.attempts.observe(&["denied", ""], now.elapsed());
        Err(refused.unwrap_or_else(Status::unauthorized))
    }

    /// Whether the mode can apply to this user and request, apart from permissions. Only the name of a node or service account can be set, and never the group of
    /// administrators.
    fn is_possible(&self, mode: Mode, by: &UserInfo) -> bool {
        let has_only_name = self.uid.is_empty() && self.groups.is_empty() && self.extra.is_empty();
        let (node, is_account) = (node(&self.user), service_account(&self.user).is_some());
        match mode {
            Mode::AssociatedNode => {
                let own = by.extra.get(AUTHENTICATED_NODE).filter(|_| service_account(&by.name).is_some());
                has_only_name && node.is_some_and(|node| own.is_some_and(|own| *own == [node]))
            }
            Mode::ArbitraryNode => has_only_name && node.is_some(),
            Mode::ServiceAccount => has_only_name && is_account,
            Mode::UserInfo => {
                let is_forbidden = |group: &String| matches!(group.as_str(), "" | "system:masters");
                node.is_none()
                    && !is_account
                    && !self.groups.iter().any(is_forbidden)
                    && self.extra.iter().all(is_qualified)
            }
            Mode::Unconstrained => true,
        }
    }

    /// The impersonated user, if `by` has the permissions of a mode.
    async fn authorize_in(
        &self,
        mode: Mode,
        by: &UserInfo,
        request: &RequestInfo,
        rbac: &Rbac,
        checks: &Calls,
    ) -> Result<UserInfo, Status> {
        let by = match mode {
            // The same for all pods of a service account, so that a webhook need not decide for each.
            Mode::AssociatedNode => {
                let keys = by.extra.keys().cloned().collect();
                Cow::Owned(UserInfo { extra: [(EXTRA_KEYS.to_owned(), keys)].into(), ..by.clone() })
            }
            _ => Cow::Borrowed(by),
        };
        let permissions = Permissions { of: &by, mode, rbac, checks };
        let (verb, group) = match mode.name() {
            Some(name) => {
                let verb = format!("impersonate-on:{name}:{}", request.verb);
                permissions.check(&RequestInfo { verb, ..request.clone() }).await?;
                (format!("impersonate:{name}"), AUTHENTICATION)
            }
            None => ("impersonate".to_owned(), ""),
        };
        let target = |group: &str, resource: &str, name: &str| RequestInfo {
            verb: verb.clone(),
            group: group.to_owned(),
            version: "v1".to_owned(),
            resource: resource.to_owned(),
            name: name.to_owned(),
            is_resource: true,
            ..RequestInfo::default()
        };
        let (user, own_groups) = match (service_account(&self.user), node(&self.user)) {
            (Some((namespace, name)), _) => {
                let target = target(group, "serviceaccounts", name);
                let groups =
                    vec!["system:serviceaccounts".to_owned(), format!("system:serviceaccounts:{namespace}")];
                (RequestInfo { namespace: namespace.to_owned(), ..target }, groups)
            }
            (None, Some(name)) if mode != Mode::Unconstrained => {
                let name = if mode == Mode::AssociatedNode { "*" } else { name };
                (target(group, "nodes", name), vec!["system:nodes".to_owned()])
            }
            _ => (target(group, "users", &self.user), Vec::new()),
        };
        permissions.check(&user).await?;
        if !self.uid.is_empty() {
            permissions.check(&target(AUTHENTICATION, "uids", &self.uid)).await?;
        }
        for name in &self.groups {
            permissions.check(&target(group, "groups", name)).await?;
        }
        for (key, values) in &self.extra {
            for value in values {
                let target = target(AUTHENTICATION, "userextras", value);
                permissions.check(&RequestInfo { subresource: key.clone(), ..target }).await?;
            }
        }
        let mut groups = if self.groups.is_empty() { own_groups } else { self.groups.clone() };
        if self.user == "system:anonymous" && !groups.iter().any(|group| group == "system:unauthenticated") {
            groups.push("system:unauthenticated".to_owned());
        }
        let (name, uid, extra) = (self.user.clone(), self.uid.clone(), self.extra.clone());
        Ok(super::with_authenticated_group(UserInfo { name, uid, groups, extra }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_without_a_user_are_quoted_in_the_refusal() {
        let mut headers = HeaderMap::new();
        headers.insert("impersonate-group", HeaderValue::from_static("ops"));
        let message = requested(&headers).unwrap_err().message;
        let end =
            r#"Groups:[]string{"ops"}, Extra:map[string][]string(nil)} without impersonating a user name"#;
        assert!(message.ends_with(end), "{message}");
    }
}
