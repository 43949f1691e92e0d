//! The resource table: all served kinds. Cheap to clone; a table with further rows, as for CustomResourceDefinitions, is derived
//! from an existing one.

use crate::resource::Resource;
use skep_object::group::Str;
use skep_object::{GroupVersion, GroupVersionKind};
use std::collections::BTreeMap;
use std::sync::Arc;

type Plurals = BTreeMap<Str, Arc<Resource>>;
type Versions = BTreeMap<Str, Plurals>;

/// All rows by group, version and plural name; clones share them.
#[derive(Clone, Debug, Default)]
pub struct ResourceTable {
    groups: Arc<BTreeMap<Str, Versions>>,
}

impl ResourceTable {
    /// Creates a table; of rows with the same group, version and plural name, the last wins.
    pub fn new(rows: impl IntoIterator<Item = Resource>) -> Self {
        ResourceTable::default().with(rows)
    }

    /// Creates a table of shared rows.
    pub fn from_shared(rows: impl IntoIterator<Item = Arc<Resource>>) -> Self {
        ResourceTable::default().with_shared(rows)
    }

    /// A table with additional rows, which replace those with the same group, version and plural name.
    pub fn with(&self, rows: impl IntoIterator<Item = Resource>) -> Self {
        self.with_shared(rows.into_iter().map(Arc::new))
    }

    fn with_shared(&self, rows: impl IntoIterator<Item = Arc<Resource>>) -> Self {
        let mut groups = BTreeMap::clone(&self.groups);
        for row in rows {
            let versions = groups.entry(row.gvk.group.clone()).or_default();
            let plurals = versions.entry(row.gvk.version.clone()).or_default();
            plurals.insert(row.plural.clone(), row);
        }
        ResourceTable { groups: Arc::new(groups) }
    }

    /// A table with only the rows for which `keep` is true.
    pub fn retain(&self, keep: impl Fn(&Resource) -> bool) -> Self {
        ResourceTable::from_shared(self.rows().filter(|row| keep(row)).cloned())
    }

    /// Whether both are clones of one table.
    pub fn is_same(&self, other: &ResourceTable) -> bool {
        Arc::ptr_eq(&self.groups, &other.groups)
    }

    /// The row for the path `/apis/GROUP/VERSION/…/PLURAL` (the group is empty for core kinds).
    pub fn get(&self, group: &str, version: &str, plural: &str) -> Option<&Arc<Resource>> {
        self.groups.get(group)?.get(version)?.get(plural)
    }

    /// The row for a kind.
    pub fn by_kind(&self, gvk: &GroupVersionKind) -> Option<&Arc<Resource>> {
        self.in_version(&gvk.group, &gvk.version).find(|row| row.gvk.kind == gvk.kind)
    }

    /// The rows of a group and version, sorted by plural name; empty if it is not served.
    pub fn in_version(&self, group: &str, version: &str) -> impl Iterator<Item = &Arc<Resource>> {
        self.groups.get(group).and_then(|v| v.get(version)).into_iter().flat_map(BTreeMap::values)
    }

    /// The served groups and versions, the core group first.
    pub fn versions(&self) -> impl Iterator<Item = GroupVersion> {
        self.groups.iter().flat_map(|(group, versions)| {
            versions.keys().map(|v| GroupVersion::new(group.clone(), v.clone()))
        })
    }

    /// All rows, sorted by group, version and plural name.
    pub fn rows(&self) -> impl Iterator<Item = &Arc<Resource>> {
        self.groups.values().flat_map(BTreeMap::values).flat_map(BTreeMap::values)
    }
}
