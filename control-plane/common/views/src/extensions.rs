//! The kinds that extend the API: CustomResourceDefinitions and APIServices.

use crate::webhooks::ServiceReference;
use crate::{Condition, ConditionDetails, ObjectMeta, Text};

views! {
    /// A CustomResourceDefinition without its schemas, which are large.
    pub struct Definition {
        metadata: ObjectMeta = "metadata",
        spec: DefinitionSpec = "spec",
        conditions: Box<[ConditionDetails]> = "status" / "conditions",
    }

    /// The spec of a CustomResourceDefinition.
    pub struct DefinitionSpec {
        group: Text = "group",
        names: Names = "names",
        versions: Box<[Version]> = "versions",
        ca_bundle: String = "conversion" / "webhook" / "clientConfig" / "caBundle",
    }

    /// The names of a custom kind.
    pub struct Names {
        plural: Text = "plural",
        singular: Text = "singular",
        kind: Text = "kind",
        short: Box<[Text]> = "shortNames",
    }

    /// A version of a custom kind.
    pub struct Version {
        name: String = "name",
        served: bool = "served",
        storage: bool = "storage",
    }

    /// An APIService.
    pub struct ApiService: View {
        spec: Option<ApiServiceSpec> = "spec",
        conditions: Box<[Condition]> = "status" / "conditions",
    }

    /// The spec of an APIService.
    pub struct ApiServiceSpec {
        group: String = "group",
        version: String = "version",
        group_priority: i64 = "groupPriorityMinimum",
        version_priority: i64 = "versionPriority",
        /// Without it, the API server itself serves the group.
        service: Option<ServiceReference> = "service",
        bundle: String = "caBundle",
        skips_verification: bool = "insecureSkipTLSVerify",
    }
}
