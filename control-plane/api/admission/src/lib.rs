//! Admission: the built-in plugins ([`BuiltIn`]), and with them policies and webhooks ([`AdmissionWebhooks`]).
//!
//! Each [`Plugin`] can be turned on or off. The privilege escalation checks for roles and bindings, for the parameters of policies, for
//! the devices of claims and for the signers of pod certificates cannot; upstream has them in their storage.

mod certificates;
mod chain;
mod classes;
mod compilation;
mod configuration;
mod devices;
mod egress;
mod escalation;
mod event_rate;
mod external_ips;
mod image_pulls;
mod limits;
mod load_balancers;
mod mistakes;
mod namespace;
mod node;
mod noderestriction;
mod owners;
mod pod_network;
mod podsecurity;
mod policies;
mod priority;
mod quota;
mod resize;
mod runtime;
mod service_account;
mod settings;
mod storage;
#[cfg(test)]
mod tests;
mod tolerations;
mod topology;
mod webhooks;

pub use chain::AdmissionWebhooks;
pub use configuration::Configuration;
pub use mistakes::{mistaken_keys, stored_mistakes};
pub use settings::{Plugin, Settings};

use event_rate::EventRate;
use serde_json::Value;
use skep_auth::authz::Rbac;
use skep_auth::authz::rbac::Access;
use skep_macros::dyn_async;
use skep_metrics::Exposition;
use skep_object::json::{at, list, text};
use skep_object::{Object, Status};
use skep_registry::cache::Caches;
use skep_registry::hooks::{Admission, Operation, TxnExtras, WriteRequest};
use std::sync::Arc;
use std::time::Duration;

/// The built-in admission plugins.
pub struct BuiltIn {
    caches: Arc<Caches>,
    authorizer: Arc<Rbac>,
    settings: Settings,
    event_rate: EventRate,
    pod_security: podsecurity::Metrics,
    lifetimes: certificates::Lifetimes,
    allocates_pod_ranges: bool,
    is_for_tests: bool,
}

/// Attempts to find a namespace's `default` service account, and the pause between them: a pod may be created before it.
const ACCOUNT_TRIES: (u32, Duration) = (10, Duration::from_millis(150));

impl BuiltIn {
    /// Whether a plugin is on.
    pub(crate) fn has(&self, plugin: Plugin) -> bool {
        self.settings.has(plugin)
    }

    /// Looks up namespaces, service accounts and classes in `caches`, and asks `authorizer` when a write needs further
    /// permissions.
    pub fn new(caches: Arc<Caches>, authorizer: Arc<Rbac>) -> Self {
        let (settings, event_rate, pod_security, lifetimes) = Default::default();
        BuiltIn {
            caches,
            authorizer,
            settings,
            event_rate,
            pod_security,
            lifetimes,
            allocates_pod_ranges: true,
            is_for_tests: false,
        }
    }

    /// The plugins with these settings.
    #[must_use]
    pub fn with_settings(self, settings: Settings) -> Self {
        BuiltIn { settings, ..self }
    }

    /// Says whether the cluster gives nodes their pod ranges. If it does not, nodes may choose them.
    #[must_use]
    pub fn allocating_pod_ranges(self, allocates_pod_ranges: bool) -> Self {
        BuiltIn { allocates_pod_ranges, ..self }
    }

    /// Says whether the server stands in for kube-apiserver in the tests of another program, and so replaces no add-on.
    #[must_use]
    pub fn for_tests(self, is_for_tests: bool) -> Self {
        BuiltIn { is_for_tests, ..self }
    }

    /// The latest version of an object of a built-in kind.
    fn find(
        &self,
        group: &str,
        resource: &str,
        namespace: &str,
        name: &str,
    ) -> Result<Option<Arc<Object>>, Status> {
        match self.caches.row(group, "v1", resource) {
            Some(row) => self.caches.latest(&row, namespace, name),
            None => Ok(None),
        }
    }

    /// All cached objects of a resource, in one namespace or in all.
    fn all(&self, group: &str, resource: &str, namespace: Option<&str>) -> Vec<Arc<Object>> {
        let resource = skep_object::GroupResource::new(group.to_owned(), resource.to_owned());
        self.caches.peek_all(&resource, namespace)
    }

    /// The RuntimeClass of a pod.
    fn runtime_class(&self, pod: &Value) -> Result<Option<Arc<Object>>, Status> {
        match runtime::class_name(pod) {
            Some(name) => self.find(runtime::GROUP, "runtimeclasses", "", name),
            None => Ok(None),
        }
    }

    fn restrict(
        &self,
        request: &WriteRequest<'_>,
        new: Option<&Value>,
        old: Option<&Object>,
    ) -> Result<(), Status> {
        if !self.has(Plugin::NodeRestriction) {
            return Ok(());
        }
        let find = |group: &str, resource: &str, namespace: &str, name: &str| {
            self.find(group, resource, namespace, name)
        };
        let lookup = noderestriction::Lookup {
            find: &find,
            authorizer: &self.authorizer,
            allocates_pod_ranges: self.allocates_pod_ranges,
        };
        noderestriction::restrict(request, new, old, &lookup)
    }

    /// The service account of a pod.
    async fn account(&self, namespace: &str, pod: &Value) -> Result<Option<Arc<Object>>, Status> {
        let Some(name) = service_account::account_name(pod) else { return Ok(None) };
        let tries = if name == service_account::DEFAULT { ACCOUNT_TRIES.0 } else { 1 };
        for attempt in 0..tries {
            if attempt > 0 {
                tokio::time::sleep(ACCOUNT_TRIES.1).await;
            }
            if let Some(found) = self.find("", "serviceaccounts", namespace, &name)? {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }
}

#[dyn_async]
impl Admission for BuiltIn {
    async fn admit(
        &self,
        request: &WriteRequest<'_>,
        new: &mut Value,
        old: Option<&Object>,
        _: &mut Vec<String>,
    ) -> Result<bool, Status> {
        if request.operation == Operation::Connect {
            return Ok(false);
        }
        if self.has(Plugin::NamespaceLifecycle) && namespace::applies_to(request) {
            let found = self.find("", "namespaces", "", request.namespace)?;
            namespace::admit(request, found.as_deref())?;
        }
        if self.has(Plugin::LimitRanger) && limits::applies_to(request) && !limits::is_deleting(old) {
            limits::fill(new, &self.all("", "limitranges", Some(request.namespace)));
        }
        if self.has(Plugin::ServiceAccount)
            && service_account::applies_to(request)
            && request.operation == Operation::Create
        {
            let account = self.account(request.namespace, new).await?;
            service_account::admit(request, new, account.as_deref(), &uuid::Uuid::new_v4().to_string())?;
        }
        self.restrict(request, Some(new), old)?;
        if self.has(Plugin::TaintNodesByCondition) {
            node::taint(request, new);
        }
        if self.has(Plugin::AlwaysPullImages) && image_pulls::applies_to(request, new, old) {
            image_pulls::admit(new);
        }
        if self.has(Plugin::Priority) && priority::applies_to(request) {
            let class = match priority::class_name(new) {
                Some(name) => self.find(priority::GROUP, "priorityclasses", "", &name)?,
                None => priority::default_class(&self.all(priority::GROUP, "priorityclasses", None)),
            };
            priority::admit(request, new, class.as_deref())?;
        }
        if self.has(Plugin::Priority)
            && let Some(old) = old.filter(|_| priority::is_update(request))
        {
            priority::keep_priority(new, &old.value());
        }
        if self.has(Plugin::DefaultTolerationSeconds) {
            tolerations::admit(request, new);
        }
        if self.has(Plugin::RuntimeClass) && runtime::applies_to(request) {
            let class = self.runtime_class(new)?;
            runtime::admit(request, new, class.as_deref())?;
        }
        if self.has(Plugin::DefaultIngressClass) && classes::needs_default(request, new) {
            classes::admit(new, &self.all(classes::GROUP, "ingressclasses", None));
        }
        if self.has(Plugin::DefaultStorageClass) && storage::needs_default_class(request, new) {
            storage::default_class(new, &self.all(storage::GROUP, "storageclasses", None));
        }
        if self.has(Plugin::StorageObjectInUseProtection) {
            storage::protect(request, new);
        }
        let node = match topology::node(request, new).filter(|_| self.has(Plugin::PodTopologyLabels)) {
            Some(name) => self.find("", "nodes", "", name)?,
            None => None,
        };
        if let Some(node) = node {
            topology::label(new, &node);
        }
        let now = jiff::Timestamp::now();
        certificates::admit(request, new, old, now);
        if let Some(old) = old.filter(|_| is(request, "resource.k8s.io", "devicetaintrules")) {
            skep_kinds::device::date_taint(new, Some(&old.value()), now);
        }
        Ok(false)
    }

    async fn validate(
        &self,
        request: &WriteRequest<'_>,
        new: Option<&Value>,
        old: Option<&Object>,
        warnings: &mut Vec<String>,
    ) -> Result<(), Status> {
        if request.operation == Operation::Connect {
            return Ok(());
        }
        let Some(new) = new else {
            if self.has(Plugin::NamespaceLifecycle) {
                namespace::validate_delete(request)?;
            }
            priority::validate_delete(request)?;
            return self.restrict(request, None, old);
        };
        if self.has(Plugin::Priority) {
            priority::check_default(request, new, || self.all(priority::GROUP, "priorityclasses", None))?;
        }
        // Not earlier, because policies and webhooks can change what a role grants.
        escalation::check(request, new, old, &self.authorizer)?;
        if self.has(Plugin::LimitRanger) && limits::applies_to(request) && !limits::is_deleting(old) {
            limits::check(request, new, &self.all("", "limitranges", Some(request.namespace)))?;
        }
        if self.has(Plugin::ServiceAccount) && service_account::applies_to(request) {
            let account = self.account(request.namespace, new).await?;
            service_account::check(request, new, account.as_deref())?;
        }
        if self.has(Plugin::PodSecurity)
            && let Some(at) = podsecurity::applies_to(request)
        {
            let namespace = self.find("", "namespaces", "", request.namespace)?;
            let own = (&self.settings, &self.pod_security);
            podsecurity::check(request, at, new, old, namespace.as_deref(), own, warnings)?;
        }
        let pods = || self.all("", "pods", Some(request.name));
        if self.has(Plugin::PodSecurity) {
            podsecurity::check_namespace(request, new, old, pods, &self.settings, warnings)?;
        }
        if self.has(Plugin::AlwaysPullImages) && image_pulls::applies_to(request, new, old) {
            image_pulls::check(request, new)?;
        }
        if self.has(Plugin::EventRateLimit) {
            self.event_rate.check(request, new, &self.settings.configuration.event_limits)?;
        }
        if let Some(ranges) = self.settings.external_ips() {
            external_ips::check(request, new, old, ranges)?;
        }
        if self.has(Plugin::RuntimeClass) && runtime::applies_to(request) {
            runtime::check(request, new, self.runtime_class(new)?.as_deref())?;
        }
        if let Some(node) = resize::node(request, new, old) {
            let node = self.find("", "nodes", "", node)?;
            if self.has(Plugin::NodeDeclaredFeatureValidator) {
                resize::check_features(request, new, old, node.as_deref())?;
            }
            if self.has(Plugin::PodResizeValidator) {
                resize::check(request, new, node.as_deref())?;
            }
        }
        if self.has(Plugin::PersistentVolumeClaimResize)
            && let Some(class) = storage::expansion_class(request, new, old)
        {
            let class = self.find(storage::GROUP, "storageclasses", "", class)?;
            storage::check_expansion(request, old, class.as_deref())?;
        }
        if let Some(field) = devices::admin_access(request, new, old) {
            let namespace = self.find("", "namespaces", "", request.namespace)?;
            devices::check(request, field, namespace.as_deref())?;
        }
        load_balancers::check_status(request, new, old, |access| {
            self.authorizer.decide(request.user, access).is_ok()
        })?;
        load_balancers::check_pool(request, new, old, || self.all("", "services", None))?;
        egress::check(request, new, old, |group, resource| self.all(group, resource, None))?;
        pod_network::check(request, || self.find("", "configmaps", "kube-system", "skep-config"), warnings)?;
        let replaces = |program| !self.is_for_tests && mistakes::replaces(&self.caches, program);
        mistakes::check(request, new, old, replaces, warnings)?;
        devices::check_status(request, new, old, &self.authorizer)?;
        let of_certificates = match request.subresource {
            "approval" => Plugin::CertificateApproval,
            "status" => Plugin::CertificateSigning,
            _ => Plugin::CertificateSubjectRestriction,
        };
        if self.has(of_certificates) {
            certificates::check(request, new, old, &self.authorizer)?;
        }
        if self.has(Plugin::ClusterTrustBundleAttest) {
            certificates::check_bundle(request, new, old, &self.authorizer)?;
        }
        certificates::check_pod_status(request, new, old, &self.authorizer, jiff::Timestamp::now())?;
        let table = self.caches.table();
        let find = |resource: &str, name: &str| self.find(webhooks::configuration::GROUP, resource, "", name);
        policies::authorization::check(request, new, old, &table, &self.authorizer, &find)?;
        if self.has(Plugin::OwnerReferencesPermissionEnforcement) {
            owners::check(request, new, old, &table, &self.authorizer)?;
        }
        Ok(())
    }

    async fn charge(
        &self,
        request: &WriteRequest<'_>,
        new: Option<&Value>,
        old: Option<&Object>,
    ) -> Result<TxnExtras, Status> {
        match self.has(Plugin::ResourceQuota) {
            true => quota::charge(&self.caches, request, new, old),
            false => Ok(TxnExtras::default()),
        }
    }

    fn stored(&self, request: &WriteRequest<'_>, new: &Object, old: Option<&Object>) {
        self.lifetimes.count(request, new, old);
    }

    fn expose(&self, out: &mut Exposition) {
        self.lifetimes.expose(out);
        self.pod_security.expose(out);
    }
}

/// Whether a write is to a resource such as `pods`, or to a subresource such as `pods/status`.
fn is(request: &WriteRequest<'_>, group: &str, resource: &str) -> bool {
    let (plural, subresource) = resource.split_once('/').unwrap_or((resource, ""));
    request.subresource == subresource
        && request.resource.gvk.group == group
        && request.resource.plural == plural
}

/// Whether a request is a review of a token or of access. Other components depend on reviews, so no policy or webhook sees them.
fn is_review(request: &WriteRequest<'_>) -> bool {
    matches!(
        (&*request.resource.gvk.group, &*request.resource.plural),
        ("authentication.k8s.io", "selfsubjectreviews" | "tokenreviews")
            | (
                "authorization.k8s.io",
                "localsubjectaccessreviews"
                    | "selfsubjectaccessreviews"
                    | "selfsubjectrulesreviews"
                    | "subjectaccessreviews"
            )
    )
}

/// An access without selectors, for writes that need further permissions.
fn access<'a>(
    verb: &'a str,
    [group, resource, subresource]: [&'a str; 3],
    [namespace, name]: [&'a str; 2],
) -> Access<'a> {
    Access::Resource { verb, group, resource, subresource, namespace, name, fields: "", labels: "" }
}

/// 403 for the object of a write.
fn forbidden(request: &WriteRequest<'_>, why: impl std::fmt::Display) -> Status {
    Status::forbidden(&request.resource.group_resource(), request.name, why)
}

/// The list `key` of an object, created if missing; none if `tree` is not an object or `key` not a list.
fn list_mut<'a>(tree: &'a mut Value, key: &str) -> Option<&'a mut Vec<Value>> {
    let entry = tree.as_object_mut()?.entry(key).or_insert(Value::Null);
    if entry.is_null() {
        *entry = Value::Array(Vec::new());
    }
    entry.as_array_mut()
}
