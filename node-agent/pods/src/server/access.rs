//! Authentication and authorization of requests to the agent: the API server and administrators by client
//! certificate, others by TokenReview and SubjectAccessReview for the kubelet's resources. Other nodes may ask for the state of
//! the Service maps.

use super::endpoints;
use parking_lot::Mutex;
use serde_json::{Value, json};
use skep_client::{Collection, WriteOptions};
use skep_macros::dyn_async;
use skep_object::Status;
use skep_pods_api_client::Api;
use skep_views::View;
use skep_views::accounts::{Review, ReviewStatus};
use std::collections::HashMap;
use std::hash::Hash;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Common name of the API server's client certificate.
const API_SERVER: &str = "kube-apiserver-kubelet-client";
const ADMINISTRATORS: &str = "system:masters";
const NODES: &str = "system:nodes";

/// Cache time of authenticated tokens.
const TOKEN_CACHE_TIME: Duration = Duration::from_secs(120);
/// Cache time of granted access.
const ALLOWED_CACHE_TIME: Duration = Duration::from_secs(300);
/// Cache time of denied access.
const DENIED_CACHE_TIME: Duration = Duration::from_secs(30);
/// Maximum number of entries per cache.
const CACHE_ENTRIES: usize = 1024;
/// Maximum number of TokenReviews that one client address causes, and the time in which they count.
const REVIEWS: (u32, Duration) = (50, Duration::from_secs(10));

/// User of a request.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
pub struct User {
    /// User name.
    pub name: String,
    /// Uid, or empty.
    pub uid: String,
    /// Groups.
    pub groups: Vec<String>,
    /// Extra fields as JSON, or empty.
    pub extra: String,
}

impl User {
    /// User of a client certificate that TLS has verified: common name and organizations. `None` if it has expired
    /// since then.
    fn of_certificate(der: &[u8]) -> Option<Self> {
        let (_, certificate) = x509_parser::parse_x509_certificate(der).ok()?;
        if !certificate.validity().is_valid() {
            return None;
        }
        let subject = certificate.subject();
        // With several common names the last counts, as for the API server. Certificate requests of nodes are
        // approved by that name too, so another one must not give any rights.
        let name = subject.iter_common_name().last()?.as_str().ok()?.to_owned();
        let mut groups: Vec<String> =
            subject.iter_organization().filter_map(|o| o.as_str().ok()).map(str::to_owned).collect();
        groups.push("system:authenticated".into());
        Some(User { name, groups, ..User::default() })
    }

    fn is_in(&self, group: &str) -> bool {
        self.groups.iter().any(|own| own == group)
    }

    /// Whether the user of a certificate needs no authorization check for a request.
    fn is_trusted_with(&self, method: &str, path: &str) -> bool {
        let is_of_node = || self.is_in(NODES) && method == "GET" && path == endpoints::PATH;
        self.name == API_SERVER || self.is_in(ADMINISTRATORS) || is_of_node()
    }
}

/// Why a request is refused.
#[derive(Debug, PartialEq, Eq)]
pub enum Refusal {
    /// Not authenticated.
    Unauthorized,
    /// Not authorized, with a message.
    Forbidden(String),
    /// The client has sent too many tokens that are not known.
    TooManyTokens,
    /// The API server did not answer the review.
    Unknown(String),
}

/// Verb and node subresources for a request; access to any one of them suffices.
fn required_permission(method: &str, path: &str) -> (&'static str, Vec<&'static str>) {
    let verb = match method {
        "POST" => "create",
        "GET" => "get",
        "PUT" => "update",
        "PATCH" => "patch",
        "DELETE" => "delete",
        _ => "",
    };
    let first = path.trim_start_matches('/').split('/').next().unwrap_or_default();
    let subresources = match first {
        "pods" | "runningpods" => vec!["pods", "proxy"],
        "healthz" => vec!["healthz", "proxy"],
        "configz" => vec!["configz", "proxy"],
        "stats" => vec!["stats"],
        "metrics" => vec!["metrics"],
        "logs" => vec!["log"],
        "checkpoint" => vec!["checkpoint"],
        _ if path
            .strip_prefix('/')
            .is_some_and(|path| skep_client::traffic_paths::OF_NODE.contains(&path)) =>
        {
            vec!["traffic", "proxy"]
        }
        _ => vec!["proxy"],
    };
    (verb, subresources)
}

/// Reviews by the API server.
#[dyn_async]
pub trait Reviews: Send + Sync + 'static {
    /// Authenticates a token; `None` if it is invalid.
    async fn token(&self, token: &str) -> Result<Option<User>, Status>;

    /// Whether the user may access a subresource of the node.
    async fn access(&self, user: &User, verb: &str, subresource: &str) -> Result<bool, Status>;
}

#[dyn_async]
impl Reviews for Api {
    async fn token(&self, token: &str) -> Result<Option<User>, Status> {
        let reviews = Collection::of("authentication.k8s.io", "v1", "tokenreviews");
        let body = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview", "spec": {"token": token}});
        let answer = self.client().create(&reviews, body, &WriteOptions::default()).await?;
        let ReviewStatus { authenticated, user, .. } = Review::decode(&answer).status;
        let extra = user.extra.map(|extra| extra.to_string()).unwrap_or_default();
        Ok(authenticated.then(|| User { name: user.name, uid: user.uid, groups: user.groups.into(), extra }))
    }

    async fn access(&self, user: &User, verb: &str, subresource: &str) -> Result<bool, Status> {
        let reviews = Collection::of("authorization.k8s.io", "v1", "subjectaccessreviews");
        let mut spec = json!({
            "user": user.name, "groups": user.groups,
            "resourceAttributes": {
                "verb": verb, "version": "v1", "resource": "nodes", "subresource": subresource,
                "name": self.node(),
            },
        });
        if !user.uid.is_empty() {
            spec["uid"] = json!(user.uid);
        }
        if let Ok(extra) = serde_json::from_str::<Value>(&user.extra) {
            spec["extra"] = extra;
        }
        let body =
            json!({"apiVersion": "authorization.k8s.io/v1", "kind": "SubjectAccessReview", "spec": spec});
        let answer = self.client().create(&reviews, body, &WriteOptions::default()).await?;
        Ok(Review::decode(&answer).status.allowed)
    }
}

/// Cache with expiry; cleared when full.
struct ExpiringCache<K, V>(Mutex<HashMap<K, (V, Instant)>>);

impl<K: Eq + Hash, V: Clone> ExpiringCache<K, V> {
    fn new() -> Self {
        ExpiringCache(Mutex::new(HashMap::new()))
    }

    fn get(&self, key: &K) -> Option<V> {
        self.0.lock().get(key).filter(|(_, until)| Instant::now() < *until).map(|(value, _)| value.clone())
    }

    fn put(&self, key: K, value: V, time: Duration) {
        let mut all = self.0.lock();
        if all.len() >= CACHE_ENTRIES {
            all.clear();
        }
        all.insert(key, (value, Instant::now() + time));
    }
}

impl<K: Eq + Hash> ExpiringCache<K, u32> {
    /// Adds one to an entry, which expires `time` after its first; returns the sum.
    fn count(&self, key: K, time: Duration) -> u32 {
        if let Some((sum, _)) = self.0.lock().get_mut(&key).filter(|(_, until)| Instant::now() < *until) {
            *sum = sum.saturating_add(1);
            return *sum;
        }
        self.put(key, 1, time);
        1
    }
}

/// Authenticates and authorizes requests.
pub struct Access {
    reviews: Arc<dyn Reviews>,
    /// By the token's SHA-256 digest.
    tokens: ExpiringCache<Vec<u8>, User>,
    permissions: ExpiringCache<(User, &'static str, &'static str), bool>,
    /// The number of recent TokenReviews by client.
    reviewed: ExpiringCache<IpAddr, u32>,
}

impl Access {
    /// An instance that sends its reviews to `reviews`.
    pub fn new(reviews: Arc<dyn Reviews>) -> Self {
        Access {
            reviews,
            tokens: ExpiringCache::new(),
            permissions: ExpiringCache::new(),
            reviewed: ExpiringCache::new(),
        }
    }

    /// Checks a request. `certificate`: the verified client certificate; `token`: the bearer token, and the address that
    /// it comes from.
    pub async fn check(
        &self,
        certificate: Option<&[u8]>,
        token: Option<(&str, IpAddr)>,
        method: &str,
        path: &str,
    ) -> Result<(), Refusal> {
        let user = match certificate.and_then(User::of_certificate) {
            Some(user) if user.is_trusted_with(method, path) => return Ok(()),
            Some(user) => user,
            None => self.user_of_token(token.ok_or(Refusal::Unauthorized)?).await?,
        };
        let (verb, subresources) = required_permission(method, path);
        for subresource in &subresources {
            if self.is_allowed(&user, verb, subresource).await? {
                return Ok(());
            }
        }
        Err(Refusal::Forbidden(format!(
            "Forbidden (user={}, verb={verb}, resource=nodes, subresource(s)=[{}])",
            user.name,
            subresources.join(" ")
        )))
    }

    async fn user_of_token(&self, (token, client): (&str, IpAddr)) -> Result<User, Refusal> {
        let digest = ring::digest::digest(&ring::digest::SHA256, token.as_bytes()).as_ref().to_vec();
        if let Some(user) = self.tokens.get(&digest) {
            return Ok(user);
        }
        if self.reviewed.count(client, REVIEWS.1) > REVIEWS.0 {
            return Err(Refusal::TooManyTokens);
        }
        let review = self.reviews.token(token).await;
        let user = review.map_err(|why| Refusal::Unknown(why.message))?.ok_or(Refusal::Unauthorized)?;
        self.tokens.put(digest, user.clone(), TOKEN_CACHE_TIME);
        Ok(user)
    }

    async fn is_allowed(
        &self,
        user: &User,
        verb: &'static str,
        subresource: &'static str,
    ) -> Result<bool, Refusal> {
        let key = (user.clone(), verb, subresource);
        if let Some(known) = self.permissions.get(&key) {
            return Ok(known);
        }
        let review = self.reviews.access(user, verb, subresource).await;
        let allowed = review.map_err(|why| Refusal::Unknown(why.message))?;
        self.permissions.put(key, allowed, if allowed { ALLOWED_CACHE_TIME } else { DENIED_CACHE_TIME });
        Ok(allowed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicUsize, Ordering};

    const CLIENT: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 1));

    /// Accepts one token; its user may `get` metrics and healthz.
    #[derive(Default)]
    struct FakeReviews(AtomicUsize);

    #[dyn_async]
    impl Reviews for FakeReviews {
        async fn token(&self, token: &str) -> Result<Option<User>, Status> {
            self.0.fetch_add(1, Ordering::Relaxed);
            match token {
                "broken" => Err(Status::unavailable("not now")),
                "good" => Ok(Some(User { name: "scraper".into(), ..User::default() })),
                _ => Ok(None),
            }
        }

        async fn access(&self, user: &User, verb: &str, subresource: &str) -> Result<bool, Status> {
            self.0.fetch_add(1, Ordering::Relaxed);
            Ok(user.name == "scraper" && verb == "get" && matches!(subresource, "metrics" | "healthz"))
        }
    }

    #[test]
    fn permissions_by_path() {
        for (path, want) in [
            ("/pods", "pods proxy"),
            ("/runningpods/", "pods proxy"),
            ("/healthz/ping", "healthz proxy"),
            ("/configz", "configz proxy"),
            ("/metrics/cadvisor", "metrics"),
            ("/metricsx", "proxy"),
            ("/stats/summary", "stats"),
            ("/logs/", "log"),
            ("/checkpoint/d/p/c", "checkpoint"),
            ("/exec/d/p/c", "proxy"),
            ("/containerLogs/d/p/c", "proxy"),
            ("/skep/status", "traffic proxy"),
            ("/skep/flows", "traffic proxy"),
            ("/skep/flows/../dial", "proxy"),
            ("/skep/dial/10.0.0.1/80", "proxy"),
            ("/", "proxy"),
        ] {
            assert_eq!(required_permission("GET", path), ("get", want.split(' ').collect()), "{path}");
        }
        assert_eq!(required_permission("POST", "/exec/d/p/c").0, "create");
    }

    /// A client certificate with these common names, valid until this year begins.
    fn certificate(common_names: [&str; 2], year: i32) -> Vec<u8> {
        let mut params = rcgen::CertificateParams::default();
        params.not_after = rcgen::date_time_ymd(year, 1, 1);
        params.distinguished_name = rcgen::DistinguishedName::new();
        // rcgen allows one value for each type.
        params.distinguished_name.push(rcgen::DnType::CustomDnType(vec![2, 5, 4, 3]), common_names[0]);
        params.distinguished_name.push(rcgen::DnType::CommonName, common_names[1]);
        params.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap().der().to_vec()
    }

    #[tokio::test]
    async fn last_common_name_of_a_certificate_is_the_user() {
        let access = Access::new(Arc::new(FakeReviews::default()));
        let check = async |names| {
            access.check(Some(certificate(names, 3000).as_slice()), None, "POST", "/exec/d/p/c").await
        };
        assert_eq!(check(["system:node:n1", API_SERVER]).await, Ok(()));
        let refused = check([API_SERVER, "system:node:n1"]).await;
        let why = "Forbidden (user=system:node:n1, verb=create, resource=nodes, subresource(s)=[proxy])";
        assert_eq!(refused, Err(Refusal::Forbidden(why.into())));
    }

    #[tokio::test]
    async fn certificate_that_expires_during_the_connection_becomes_invalid() {
        let access = Access::new(Arc::new(FakeReviews::default()));
        let check = async |year, token| {
            let certificate = certificate(["a", API_SERVER], year);
            access.check(Some(certificate.as_slice()), token, "GET", "/metrics").await
        };
        assert_eq!(check(3000, None).await, Ok(()));
        assert_eq!(check(2020, None).await, Err(Refusal::Unauthorized));
        assert_eq!(check(2020, Some(("good", CLIENT))).await, Ok(()));
    }

    #[tokio::test]
    async fn nodes_may_only_ask_for_the_state_of_service_maps() {
        let mut params = rcgen::CertificateParams::default();
        params.distinguished_name = rcgen::DistinguishedName::new();
        params.distinguished_name.push(rcgen::DnType::OrganizationName, NODES);
        params.distinguished_name.push(rcgen::DnType::CommonName, "system:node:n1");
        let certificate = params.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap().der().to_vec();
        let reviews = Arc::new(FakeReviews::default());
        let access = Access::new(reviews.clone());
        let check = async |method, path| access.check(Some(certificate.as_slice()), None, method, path).await;
        assert_eq!(check("GET", "/skep/endpoints").await, Ok(()));
        assert_eq!(reviews.0.load(Ordering::Relaxed), 0, "the API server was asked");
        for (method, path) in [("POST", "/skep/endpoints"), ("GET", "/skep/status"), ("GET", "/pods")] {
            assert!(matches!(check(method, path).await, Err(Refusal::Forbidden(_))), "{method} {path}");
        }
    }

    #[tokio::test]
    async fn token_reviews_are_cached() {
        let reviews = Arc::new(FakeReviews::default());
        let access = Access::new(reviews.clone());
        let ask = |token: Option<&'static str>, path: &'static str| {
            access.check(None, token.zip(Some(CLIENT)), "GET", path)
        };
        assert_eq!(ask(None, "/metrics").await, Err(Refusal::Unauthorized));
        assert_eq!(ask(Some("bad"), "/metrics").await, Err(Refusal::Unauthorized));
        assert_eq!(ask(Some("broken"), "/metrics").await, Err(Refusal::Unknown("not now".into())));
        let before = reviews.0.load(Ordering::Relaxed);
        for _ in 0..5 {
            assert_eq!(ask(Some("good"), "/metrics").await, Ok(()));
        }
        assert_eq!(
            reviews.0.load(Ordering::Relaxed),
            before + 2,
            "one TokenReview and one SubjectAccessReview"
        );
        assert_eq!(ask(Some("good"), "/healthz").await, Ok(()));
        let why = "Forbidden (user=scraper, verb=get, resource=nodes, subresource(s)=[pods proxy])";
        assert_eq!(ask(Some("good"), "/pods").await, Err(Refusal::Forbidden(why.into())));
        assert!(access.check(None, Some(("good", CLIENT)), "POST", "/metrics").await.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn wrong_tokens_cause_few_reviews_and_keep_no_other_client_out() {
        let reviews = Arc::new(FakeReviews::default());
        let access = Access::new(reviews.clone());
        let ask =
            async |token: &str, client| access.check(None, Some((token, client)), "GET", "/metrics").await;
        for n in 0..10 * REVIEWS.0 {
            let refusal = if n < REVIEWS.0 { Refusal::Unauthorized } else { Refusal::TooManyTokens };
            assert_eq!(ask(&n.to_string(), CLIENT).await, Err(refusal));
        }
        assert_eq!(reviews.0.load(Ordering::Relaxed), REVIEWS.0 as usize);
        assert_eq!(ask("good", [192, 0, 2, 2].into()).await, Ok(()));
        tokio::time::advance(REVIEWS.1).await;
        assert_eq!(ask("bad", CLIENT).await, Err(Refusal::Unauthorized));
    }

    #[test]
    fn cache_is_limited() {
        let cache = ExpiringCache::new();
        for n in 0..CACHE_ENTRIES * 3 {
            cache.put(n, n, Duration::from_secs(60));
            assert!(cache.0.lock().len() <= CACHE_ENTRIES);
        }
        cache.put(0, 0, Duration::ZERO);
        assert_eq!(cache.get(&0), None, "entries expire");
    }
}
