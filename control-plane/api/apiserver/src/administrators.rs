//! The rights of the administrator's kubeconfig.
//!
//! Its certificate names a group with a random name, which one ClusterRoleBinding gives the role `cluster-admin`. Each server writes its
//! kubeconfig for the group in that binding, so a binding with another group revokes all copies. No name is used twice: a binding that
//! was deleted comes back with a new one.

use jiff::Timestamp;
use serde_json::{Value, json};
use skep_auth::authz::defaults::GROUP;
use skep_client::{Client, Collection, Config, DeleteOptions, HttpClient, WriteOptions};
use skep_object::{GroupResource, Status};
use skep_pki::Pki;
use skep_registry::cache::store_key;
use skep_views::{FromTree as _, Reference, views};
use std::path::{Path, PathBuf};

/// Name of the ClusterRoleBinding.
pub const BINDING: &str = "skep:administrators";
/// Name of the kubeconfig in the data directory.
pub const KUBECONFIG: &str = "admin.kubeconfig";
const RESOURCE: &str = "clusterrolebindings";

pub(crate) fn bindings() -> Collection {
    Collection::of(GROUP, "v1", RESOURCE)
}

/// The key of the binding in the store.
pub(crate) fn binding_key() -> String {
    store_key(&GroupResource::new(GROUP, RESOURCE), "", BINDING)
}

/// The binding, for a new group.
pub(crate) fn new_binding() -> Value {
    let group = format!("{BINDING}:{}", uuid::Uuid::new_v4().simple());
    json!({
        "apiVersion": format!("{GROUP}/v1"), "kind": "ClusterRoleBinding", "metadata": {"name": BINDING},
        "roleRef": {"apiGroup": GROUP, "kind": "ClusterRole", "name": "cluster-admin"},
        "subjects": [{"apiGroup": GROUP, "kind": "Group", "name": group}],
    })
}

views! {
    struct Binding {
        subjects: Box<[Reference]> = "subjects",
    }
}

/// The group of the administrators in the binding.
pub(crate) fn group(binding: &Value) -> Option<String> {
    let is_own = |name: &str| name.strip_prefix(BINDING).is_some_and(|rest| rest.starts_with(':'));
    let subjects = Binding::from_tree(binding).subjects;
    Some(subjects.iter().find(|subject| subject.kind == "Group" && is_own(&subject.name))?.name.to_string())
}

/// Replaces the binding by one for a new group, which is returned.
pub(crate) async fn revoke(client: &HttpClient) -> Result<String, Status> {
    // The role of a binding cannot be changed, and somebody may have put another binding in its place.
    match client.delete(&bindings().object(BINDING), &DeleteOptions::default()).await {
        Err(status) if !status.is_not_found() => return Err(status),
        _ => {}
    }
    let created = client.create(&bindings(), new_binding(), &WriteOptions::default()).await?.value();
    Ok(group(&created).unwrap_or_default())
}

/// The running server of a data directory, for commands of its owner. They sign their own certificates, so they need no binding.
#[derive(Clone, Debug)]
pub struct LocalServer {
    data_dir: PathBuf,
    url: String,
}

impl LocalServer {
    /// The server at `url`, or else at the address in its administrator's kubeconfig.
    ///
    /// # Errors
    /// If the keys or the kubeconfig cannot be read.
    pub fn new(data_dir: &Path, url: Option<String>) -> Result<Self, Status> {
        Pki::open(&data_dir.join("pki")).map_err(|why| Status::bad_request(why.to_string()))?;
        let known = || Config::from_file(&data_dir.join(KUBECONFIG)).map(|config| config.server);
        let url = url.map_or_else(known, Ok).map_err(|why| Status::bad_request(why.to_string()))?;
        Ok(LocalServer { data_dir: data_dir.to_owned(), url })
    }

    pub(crate) fn kubeconfig(&self) -> PathBuf {
        self.data_dir.join(KUBECONFIG)
    }

    /// The keys that the server has now, and a client that may do everything.
    ///
    /// # Errors
    /// If the keys cannot be read.
    pub fn connect(&self) -> Result<(Pki, HttpClient), Status> {
        let pki = Pki::open(&self.data_dir.join("pki")).map_err(Status::internal)?;
        let identity = pki.superuser(Timestamp::now()).map_err(Status::internal)?;
        let config = Config::new(self.url.as_str(), pki.ca_pem(), identity.into());
        let client =
            HttpClient::new(&config, "skep-server").map_err(|why| Status::bad_request(why.to_string()))?;
        Ok((pki, client))
    }
}
