//! FlowSchemas and PriorityLevelConfigurations in the form in which requests are matched and limited.

use super::hand::MAX_HAND;
use http::HeaderValue;
use serde::{Deserialize, Deserializer};
use skep_kinds::flow;
use skep_object::Object;
use std::sync::Arc;

/// Name of the FlowSchema and the priority level of requests without limits.
pub(crate) const EXEMPT: &str = "exempt";
/// Name of the FlowSchema and the priority level for requests that match no other schema.
pub(crate) const CATCH_ALL: &str = "catch-all";

/// The queues of a priority level.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Queuing {
    /// Number of queues.
    pub(crate) queues: u32,
    /// Number of queues that a flow can use.
    pub(crate) hand_size: u32,
    /// Maximum number of waiting requests in a queue.
    pub(crate) queue_length_limit: u32,
}

/// What happens to requests that find no free seat.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LimitResponse {
    /// They need none: the level has no limit.
    Exempt,
    /// They are rejected.
    Reject,
    /// They wait.
    Queue(Queuing),
}

/// A PriorityLevelConfiguration.
#[derive(Clone, Debug)]
pub(crate) struct PriorityLevel {
    pub(crate) name: Arc<str>,
    pub(crate) uid: HeaderValue,
    pub(crate) response: LimitResponse,
    /// Share of the server's seats, relative to the other levels.
    pub(crate) shares: u32,
    /// How much of its seats other levels can borrow, in percent.
    pub(crate) lendable: u32,
    /// How many seats it can borrow, in percent of its own; none for no limit.
    pub(crate) borrowing: Option<u32>,
}

/// How the requests of a schema are divided into flows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
pub(crate) enum Distinguisher {
    /// By the name of the user.
    ByUser,
    /// By the namespace of the request.
    ByNamespace,
}

/// A FlowSchema.
#[derive(Clone, Debug)]
pub(crate) struct FlowSchema {
    pub(crate) name: Arc<str>,
    pub(crate) uid: HeaderValue,
    /// Name of its priority level.
    pub(crate) level: Arc<str>,
    /// Schemas with lower numbers are matched first.
    pub(crate) precedence: i64,
    /// None for a single flow.
    pub(crate) distinguisher: Option<Distinguisher>,
    pub(crate) rules: Vec<Rule>,
}

/// Users, and the requests of theirs that match.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Rule {
    #[serde(deserialize_with = "nullable")]
    pub(super) subjects: Vec<Subject>,
    #[serde(deserialize_with = "nullable")]
    pub(super) resource_rules: Vec<ResourceRule>,
    #[serde(deserialize_with = "nullable")]
    pub(super) non_resource_rules: Vec<PathRule>,
}

/// Users by name, group or service account; `*` means all.
#[derive(Clone, Debug, Deserialize)]
#[serde(tag = "kind")]
pub(super) enum Subject {
    User {
        user: Named,
    },
    Group {
        group: Named,
    },
    ServiceAccount {
        #[serde(rename = "serviceAccount")]
        account: Account,
    },
}

/// A reference by name.
#[derive(Clone, Debug, Deserialize)]
pub(super) struct Named {
    pub(super) name: String,
}

/// A service account, or with the name `*` all of its namespace.
#[derive(Clone, Debug, Deserialize)]
pub(super) struct Account {
    pub(super) namespace: String,
    pub(super) name: String,
}

/// Requests for resources. In each list `*` means all.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct ResourceRule {
    #[serde(deserialize_with = "nullable")]
    pub(super) verbs: Vec<String>,
    #[serde(deserialize_with = "nullable")]
    pub(super) api_groups: Vec<String>,
    /// `RESOURCE` or `RESOURCE/SUBRESOURCE`.
    #[serde(deserialize_with = "nullable")]
    pub(super) resources: Vec<String>,
    /// Whether requests without a namespace match.
    #[serde(deserialize_with = "nullable")]
    pub(super) cluster_scope: bool,
    #[serde(deserialize_with = "nullable")]
    pub(super) namespaces: Vec<String>,
}

/// Requests for other paths.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct PathRule {
    #[serde(deserialize_with = "nullable")]
    pub(super) verbs: Vec<String>,
    #[serde(rename = "nonResourceURLs", deserialize_with = "nullable")]
    pub(super) paths: Vec<String>,
}

/// A field that may be null, which means its default.
fn nullable<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(field: D) -> Result<T, D::Error> {
    Ok(Option::deserialize(field)?.unwrap_or_default())
}

#[derive(Deserialize)]
struct SchemaBody {
    spec: SchemaSpec,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct SchemaSpec {
    priority_level_configuration: Named,
    matching_precedence: i64,
    distinguisher_method: Option<Method>,
    #[serde(default, deserialize_with = "nullable")]
    rules: Vec<Rule>,
}

#[derive(Deserialize)]
struct Method {
    #[serde(rename = "type")]
    distinguisher: Distinguisher,
}

#[derive(Deserialize)]
struct LevelBody {
    spec: LevelSpec,
}

#[derive(Deserialize)]
struct LevelSpec {
    exempt: Option<LimitSpec>,
    limited: Option<LimitSpec>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct LimitSpec {
    nominal_concurrency_shares: Option<u32>,
    lendable_percent: Option<u32>,
    borrowing_limit_percent: Option<u32>,
    limit_response: Option<ResponseSpec>,
}

#[derive(Deserialize)]
struct ResponseSpec {
    queuing: Option<Queuing>,
}

impl Queuing {
    /// Whether hands of queues can be dealt.
    fn is_valid(&self) -> bool {
        (1..=self.queues.min(MAX_HAND as u32)).contains(&self.hand_size)
    }
}

fn uid(object: &Object) -> HeaderValue {
    HeaderValue::from_str(&object.meta().uid).unwrap_or(HeaderValue::from_static(""))
}

impl FlowSchema {
    /// Reads an object; an error says why it cannot be used.
    pub(crate) fn read(object: &Object) -> Result<Self, String> {
        let body: SchemaBody = object.read().map_err(|why| why.to_string())?;
        let spec = body.spec;
        Ok(FlowSchema {
            name: (&*object.meta().name).into(),
            uid: uid(object),
            level: spec.priority_level_configuration.name.into(),
            precedence: spec.matching_precedence,
            distinguisher: spec.distinguisher_method.map(|method| method.distinguisher),
            rules: spec.rules,
        })
    }
}

impl PriorityLevel {
    /// Reads an object; an error says why it cannot be used.
    pub(crate) fn read(object: &Object) -> Result<Self, String> {
        let body: LevelBody = object.read().map_err(|why| why.to_string())?;
        let name: Arc<str> = (&*object.meta().name).into();
        let (limits, response) = match (body.spec.exempt, body.spec.limited) {
            (Some(exempt), None) if &*name == EXEMPT => (exempt, LimitResponse::Exempt),
            (None, Some(limited)) if &*name != EXEMPT => {
                let response = match limited.limit_response.as_ref().and_then(|response| response.queuing) {
                    Some(queuing) if !queuing.is_valid() => {
                        return Err(
                            "handSize must be at least 1 and at most 15 or the number of queues".into()
                        );
                    }
                    Some(queuing) => LimitResponse::Queue(queuing),
                    None => LimitResponse::Reject,
                };
                (limited, response)
            }
            _ => return Err("'exempt' must have the field 'exempt', other levels 'limited'".into()),
        };
        Ok(PriorityLevel {
            name,
            uid: uid(object),
            response,
            shares: limits.nominal_concurrency_shares.unwrap_or(0),
            lendable: limits.lendable_percent.unwrap_or(0).min(100),
            borrowing: limits.borrowing_limit_percent,
        })
    }
}

/// The configuration that is always there, also before its objects are created.
pub(crate) fn mandatory() -> (Vec<PriorityLevel>, Vec<FlowSchema>) {
    let objects: Vec<Object> =
        flow::mandatory().into_iter().filter_map(|object| Object::from_value(object, 0, &[]).ok()).collect();
    // Each object has the fields of one of the two kinds.
    let levels = objects.iter().filter_map(|object| PriorityLevel::read(object).ok()).collect();
    (levels, objects.iter().filter_map(|object| FlowSchema::read(object).ok()).collect())
}
