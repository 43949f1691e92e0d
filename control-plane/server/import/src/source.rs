//! Reads the old cluster.

use crate::Report;
use crate::add_ons::is_among;
use anyhow::{Context, Result, anyhow};
use bytes::Bytes;
use http::Method;
use serde_json::Value;
use skep_api::{Resource, ResourceTable};
use skep_client::net::{MAX_RESPONSE, collect, list_path};
use skep_client::{Collection, HttpClient, ListOptions};
use skep_object::{GroupResource, GroupVersion, GroupVersionKind, Status};
use skep_views::discovery::{ApiGroups, ApiResources, ServerVersion};
use skep_views::extensions::ApiService;
use skep_views::{FromTree, views};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

/// Resources that the new cluster makes anew, and that are not even read.
const UNREAD: &str = "events events.events.k8s.io leases.coordination.k8s.io ipaddresses.networking.k8s.io csinodes.storage.k8s.io \
                      certificatesigningrequests.certificates.k8s.io";
/// Resources that are read first, in this order, since what happens to others depends on them.
const FIRST: [&str; 6] =
    ["daemonsets", "deployments", "statefulsets", "replicasets", "services", "persistentvolumeclaims"];
/// The number of objects in a page follows their size, so that a page has about so many bytes.
const PAGE: (RangeInclusive<usize>, usize) = (20..=500, 2 << 20);
const TIMEOUT: Duration = Duration::from_secs(120);

views! {
    struct Page {
        token: String = "metadata" / "continue",
    }
}

/// A kind of the old cluster, in the version in which it is read.
#[derive(Clone, Debug)]
pub(crate) struct Kind {
    pub(crate) gvk: GroupVersionKind,
    pub(crate) plural: String,
    pub(crate) form: Form,
}

/// What Skep knows of a kind.
#[derive(Clone, Debug)]
pub(crate) enum Form {
    BuiltIn(Arc<Resource>),
    /// The old server has pruned and defaulted its objects by the same definition.
    Custom,
    Unknown,
}

impl Kind {
    pub(crate) fn resource(&self) -> GroupResource {
        GroupResource::new(self.gvk.group.clone(), self.plural.clone())
    }
}

/// The old cluster.
pub(crate) struct Source<'a>(pub(crate) &'a HttpClient);

/// The objects of a kind that are still to be read.
pub(crate) struct Pages<'a> {
    source: &'a Source<'a>,
    kind: &'a Kind,
    /// None after the last page.
    next: Option<ListOptions>,
}

impl Source<'_> {
    /// Gets a document and its size in bytes, again while the server is busy.
    async fn get(&self, path: &str) -> Result<(Value, usize)> {
        let mut attempts = 0;
        let body = loop {
            let read = async {
                collect(self.0.send(Method::GET, path, "", Bytes::new()).await?, MAX_RESPONSE).await
            };
            let read = tokio::time::timeout(TIMEOUT, read).await;
            match read.unwrap_or_else(|_| Err(Status::timeout("the server does not answer"))) {
                Err(status) if matches!(status.code, 429 | 503) && attempts < 3 => attempts += 1,
                Err(status) if matches!(status.code, 401 | 403) => {
                    return Err(anyhow!("{status}; use the kubeconfig of an administrator"));
                }
                Err(status) if status.is_expired() => return Err(anyhow!("{status}; run the command again")),
                read => break read?,
            }
            tokio::time::sleep(Duration::from_secs(attempts)).await;
        };
        Ok((serde_json::from_slice(&body).context("the answer is no JSON")?, body.len()))
    }

    async fn document<T: FromTree>(&self, path: &str) -> Result<T> {
        let read = self.get(path).await.with_context(|| format!("cannot read {path} of the old cluster"));
        Ok(T::from_tree(&read?.0))
    }

    pub(crate) async fn version(&self) -> Result<String> {
        Ok(self.document::<ServerVersion>("/version").await?.git_version.unwrap_or_default())
    }

    /// The kinds that the old server stores, other than those of its CustomResourceDefinitions.
    pub(crate) async fn kinds(&self, table: &ResourceTable, report: &mut Report) -> Result<Vec<Kind>> {
        let services: Value = self.document("/apis/apiregistration.k8s.io/v1/apiservices").await?;
        let mut aggregated = BTreeSet::new();
        let specs = skep_views::items::<ApiService>(&services).into_iter().filter_map(|one| one.spec);
        for spec in specs.filter(|spec| spec.service.is_some()) {
            let group = &spec.group;
            aggregated.insert(format!("{group}/{}", spec.version));
            if !group.ends_with("metrics.k8s.io") {
                let text = "The objects of aggregated API servers are not read. They stay where these servers keep them.";
                report.change(text, group);
            }
        }
        let groups: ApiGroups = self.document("/apis").await?;
        let versions = groups.versions().filter(|one| !aggregated.contains(*one));
        let mut kinds = BTreeMap::<String, Kind>::new();
        for api_version in std::iter::once("v1").chain(versions) {
            let path =
                if api_version == "v1" { "/api/v1".to_owned() } else { format!("/apis/{api_version}") };
            let ApiResources { resources } = self.document(&path).await?;
            let GroupVersion { group, version } = GroupVersion::parse(api_version);
            for resource in resources {
                let (plural, allows) =
                    (&*resource.name, |verb: &str| resource.verbs.iter().any(|one| one == verb));
                if plural.contains('/') || !allows("list") || !allows("create") {
                    continue;
                }
                let gvk = GroupVersionKind::new(group.clone(), version.clone(), resource.kind);
                let form = table.get(&group, &version, plural).cloned().map_or(Form::Unknown, Form::BuiltIn);
                let kind = Kind { gvk, plural: plural.to_owned(), form };
                let name = kind.resource().to_string();
                if !is_among(UNREAD, &name) && kinds.get(&name).is_none_or(|known| rank(&kind) < rank(known))
                {
                    kinds.insert(name, kind);
                }
            }
        }
        let mut kinds: Vec<Kind> = kinds.into_values().collect();
        // Those that Skep does not know come after the definitions, which have most of them.
        let order = |kind: &Kind| FIRST.iter().position(|first| *first == kind.plural).unwrap_or(FIRST.len());
        kinds.sort_by_key(|kind| (matches!(kind.form, Form::Unknown), order(kind)));
        Ok(kinds)
    }

    pub(crate) fn pages<'a>(&'a self, kind: &'a Kind) -> Pages<'a> {
        Pages {
            source: self,
            kind,
            next: Some(ListOptions { limit: *PAGE.0.start(), ..ListOptions::default() }),
        }
    }
}

/// Of several versions, the best is that in which Skep stores the kind.
fn rank(kind: &Kind) -> u8 {
    match &kind.form {
        Form::BuiltIn(row) => u8::from(row.stored.is_some()),
        Form::Custom | Form::Unknown => 2,
    }
}

impl Pages<'_> {
    /// The next objects, with their `apiVersion` and `kind`.
    pub(crate) async fn next(&mut self) -> Result<Option<Vec<Value>>> {
        let Some(options) = self.next.take() else { return Ok(None) };
        let Kind { gvk, plural, .. } = self.kind;
        let collection = Collection {
            group_version: gvk.group_version(),
            resource: plural.clone().into(),
            namespace: None,
        };
        let read = self.source.get(&list_path(&collection, &options)).await;
        let (mut page, bytes) =
            read.with_context(|| format!("cannot list {} of the old cluster", self.kind.resource()))?;
        let mut items =
            page.get_mut("items").and_then(Value::as_array_mut).map(std::mem::take).unwrap_or_default();
        let limit = (items.len() * PAGE.1 / bytes.max(1)).clamp(*PAGE.0.start(), *PAGE.0.end());
        let token = Some(Page::from_tree(&page).token).filter(|token| !token.is_empty());
        self.next = token.map(|token| ListOptions { limit, continue_token: Some(token), ..options });
        for item in items.iter_mut().filter_map(Value::as_object_mut) {
            item.insert("apiVersion".into(), gvk.api_version().into());
            item.insert("kind".into(), gvk.kind.as_ref().into());
        }
        Ok(Some(items))
    }
}
