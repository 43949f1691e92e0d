//! What an API server says about itself: its version, and its groups and resources in the form without aggregation.

use crate::Text;

views! {
    /// The answer at `/version`.
    pub struct ServerVersion {
        git_version: Option<String> = "gitVersion",
    }

    /// The answer at `/apis`.
    pub struct ApiGroups {
        groups: Box<[ApiGroup]> = "groups",
    }

    /// A group of the API.
    pub struct ApiGroup {
        versions: Box<[ApiVersion]> = "versions",
    }

    /// A version of a group.
    pub struct ApiVersion {
        group_version: Text = "groupVersion",
    }

    /// The answer for one version of a group.
    pub struct ApiResources {
        resources: Box<[ApiResource]> = "resources",
    }

    /// A resource, or a subresource if its name has a slash.
    pub struct ApiResource {
        name: String = "name",
        singular_name: String = "singularName",
        namespaced: bool = "namespaced",
        group: String = "group",
        version: String = "version",
        kind: String = "kind",
        verbs: Box<[String]> = "verbs",
        short_names: Box<[String]> = "shortNames",
        categories: Box<[String]> = "categories",
    }
}

impl ApiGroups {
    /// All versions of all groups, each as `GROUP/VERSION`.
    pub fn versions(&self) -> impl Iterator<Item = &str> {
        self.groups.iter().flat_map(|group| &group.versions).map(|version| version.group_version.as_str())
    }
}
