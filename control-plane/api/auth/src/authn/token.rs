//! `serviceaccounts/token`: issues tokens, optionally bound to a pod, a secret or a node.

use super::jwt::{Bound, Claims, Keys, Names, Ref};
use jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};
use skep_macros::dyn_async;
use skep_object::time::rfc3339;
use skep_object::{FieldError, GroupResource, GroupVersion, GroupVersionKind, Object, Status};
use skep_registry::action::{Action, ActionRequest};
use skep_registry::annotations::annotate;
use skep_registry::cache::Caches;
use skep_views::accounts::TokenRequest;
use skep_views::{FromTree as _, PodDetails, Reference, View as _};
use std::sync::Arc;

/// Lifetime that projected volumes request, in seconds. Such a token is valid for [`EXTENDED`], but clients are expected to
/// reload it after this time.
const PROJECTED: i64 = 3607;
/// A year, in seconds.
const EXTENDED: i64 = 365 * 24 * 3600;
/// Default lifetime, in seconds.
const DEFAULT: i64 = 3600;

/// Handles TokenRequests.
pub struct TokenRequests {
    /// The signing key.
    pub keys: Arc<Keys>,
    /// Caches for looking up bound objects.
    pub caches: Arc<Caches>,
    /// Whether the usual tokens of pods stay valid for a year, for clients that never read them again.
    pub extends_expiration: bool,
}

fn gvk() -> GroupVersionKind {
    GroupVersionKind::new("authentication.k8s.io", "v1", "TokenRequest")
}

#[dyn_async]
impl Action for TokenRequests {
    async fn perform(&self, request: ActionRequest<'_>) -> Result<Value, Status> {
        let (namespace, name) = (request.info.namespace.as_str(), request.info.name.as_str());
        let find = |resource: &str, namespace: &str, name: &str| {
            let row = self.caches.row("", "v1", resource).ok_or_else(Status::unknown_path)?;
            self.caches
                .latest(&row, namespace, name)?
                .ok_or_else(|| Status::not_found(&row.group_resource(), name))
        };
        let account = find("serviceaccounts", namespace, name)?;
        let (mut body, claims) = prepare(
            request.body,
            &account,
            &self.keys.names,
            self.extends_expiration,
            Timestamp::now(),
            find,
        )?;
        if request.dry_run {
            return Ok(body);
        }
        let token = self
            .keys
            .sign(&claims)
            .map_err(|e| Status::internal(format!("failed to generate token: {e}")))?;
        let id = || format!("JTI={}", claims.jti);
        annotate("authentication.kubernetes.io/issued-credential-id".to_owned(), id);
        body["status"]["token"] = token.into();
        Ok(body)
    }
}

/// Validates a TokenRequest for `account`. Returns the response without the token, and the claims to sign.
pub(super) fn prepare(
    mut body: Value,
    account: &Object,
    names: &Names,
    extends_expiration: bool,
    now: Timestamp,
    find: impl Fn(&str, &str, &str) -> Result<Arc<Object>, Status>,
) -> Result<(Value, Claims), Status> {
    let meta = account.meta();
    let kind = GroupResource::new("authentication.k8s.io", "TokenRequest");
    let TokenRequest { metadata, spec, .. } = TokenRequest::from_tree(&body);
    let (namespace, name, uid) = (&*metadata.namespace, &*metadata.name, &*metadata.uid);
    if !namespace.is_empty() && *namespace != *meta.namespace {
        let why = "the namespace of the provided object does not match the namespace sent on the request";
        return Err(Status::bad_request(why));
    }
    if !name.is_empty() && *name != *meta.name {
        let why = "must match the service account name if specified";
        return Err(Status::invalid(
            &gvk(),
            &meta.name,
            &[FieldError::invalid("metadata.name", name.into(), why)],
        ));
    }
    if !uid.is_empty() && *uid != *meta.uid {
        let why = format!(
            "the UID in the token request ({uid}) does not match the UID of the service account ({})",
            meta.uid
        );
        return Err(Status::conflict(&kind, &meta.name, why));
    }
    let seconds = spec.seconds.unwrap_or(DEFAULT);
    let limit = match seconds {
        ..600 => Some("may not specify a duration less than 10 minutes"),
        4_294_967_297.. => Some("may not specify a duration larger than 2^32 seconds"),
        _ => None,
    };
    if let Some(detail) = limit {
        let error = FieldError::invalid("spec.expirationSeconds", seconds.into(), detail);
        return Err(Status::invalid(&gvk(), "", &[error]));
    }
    let mut audiences = spec.audiences.into_vec();
    if audiences.is_empty() {
        audiences = names.default_audiences();
    }
    let mut bound = Bound {
        namespace: meta.namespace.to_string(),
        serviceaccount: reference(account),
        ..Bound::default()
    };
    // A reference of another type must not count as missing, since the token would then be unbound.
    if body.pointer("/spec/boundObjectRef").is_some_and(|target| !target.is_null()) {
        bind(&mut bound, &spec.bound, account, find)?;
    }
    let mut lifetime = seconds;
    let is_for_api = || audiences.iter().all(|audience| names.api_audiences().contains(audience));
    if extends_expiration && bound.pod.is_some() && seconds == PROJECTED && is_for_api() {
        lifetime = EXTENDED;
        bound.warnafter = Some(now.as_second() + seconds);
    }
    let claims = Claims {
        aud: audiences.clone(),
        exp: now.as_second() + lifetime,
        iat: now.as_second(),
        nbf: now.as_second(),
        iss: names.issuer().into(),
        jti: uuid::Uuid::new_v4().to_string(),
        sub: format!("system:serviceaccount:{}:{}", meta.namespace, meta.name),
        bound,
    };
    let expires = now.saturating_add(SignedDuration::from_secs(seconds)).unwrap_or(now);
    body["apiVersion"] = "authentication.k8s.io/v1".into();
    body["kind"] = "TokenRequest".into();
    body["metadata"] = json!({
        "name": &*meta.name, "namespace": &*meta.namespace, "uid": &*meta.uid, "creationTimestamp": rfc3339(now),
    });
    body["spec"]["audiences"] = json!(audiences);
    body["spec"]["expirationSeconds"] = seconds.into();
    body["status"] = json!({"expirationTimestamp": rfc3339(expires), "token": ""});
    Ok((body, claims))
}

fn reference(object: &Object) -> Ref {
    Ref { name: object.meta().name.to_string(), uid: object.meta().uid.to_string() }
}

fn bind(
    bound: &mut Bound,
    target: &Reference,
    account: &Object,
    find: impl Fn(&str, &str, &str) -> Result<Arc<Object>, Status>,
) -> Result<(), Status> {
    let (api, what, name, uid) = (&*target.api_version, &*target.kind, &*target.name, &*target.uid);
    let namespace = bound.namespace.clone();
    // The version may be omitted.
    let found = match (&*GroupVersion::parse(api).group, what) {
        ("", "Pod") => {
            let pod = find("pods", &namespace, name)?;
            let spec = PodDetails::decode(&pod).spec;
            if spec.service_account_name != *account.meta().name {
                return Err(Status::bad_request(format!(
                    "cannot bind token for serviceaccount {:?} to pod running with different serviceaccount name.",
                    account.meta().name
                )));
            }
            let node = spec.node_name.as_str();
            if !node.is_empty() {
                let unseen = Ref { name: node.to_owned(), uid: String::new() };
                bound.node = Some(find("nodes", "", node).map_or(unseen, |n| reference(&n)));
            }
            bound.pod = Some(reference(&pod));
            pod
        }
        ("", "Node") => {
            let node = find("nodes", "", name)?;
            bound.node = Some(reference(&node));
            node
        }
        ("", "Secret") => {
            let secret = find("secrets", &namespace, name)?;
            bound.secret = Some(reference(&secret));
            secret
        }
        _ => {
            return Err(Status::bad_request(format!(
                "cannot bind token to object of type {api}, Kind={what}"
            )));
        }
    };
    if !uid.is_empty() && *uid != *found.meta().uid {
        let why = format!(
            "the UID in the bound object reference ({uid}) does not match the UID in record. The object might have been \
             deleted and then recreated"
        );
        let kind = GroupResource::new("", what.to_owned());
        return Err(Status::conflict(&kind, name, why));
    }
    Ok(())
}
