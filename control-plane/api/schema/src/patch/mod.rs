//! Patches: JSON patch (RFC 6902), JSON merge patch (RFC 7386) and strategic merge patch.

mod json;
mod list;
mod merge;
mod strategic;
#[cfg(test)]
mod tests;

use crate::schema::Schema;
use serde_json::Value;
use skep_object::{Reason, Status};

/// Patch types with their media types.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PatchType {
    /// RFC 6902.
    Json,
    /// RFC 7386.
    Merge,
    /// Kubernetes' own type, which uses the schema's merge keys.
    Strategic,
}

impl PatchType {
    /// Media type of server-side apply, which is handled by [`apply`](crate::apply).
    pub const APPLY: &str = "application/apply-patch+yaml";

    /// Accepted media types in the order of the 415 error.
    pub const MEDIA_TYPES: [&str; 4] = [
        "application/json-patch+json",
        "application/merge-patch+json",
        "application/strategic-merge-patch+json",
        Self::APPLY,
    ];

    /// Media types that custom kinds accept.
    pub const OF_CUSTOM: [&str; 3] =
        ["application/json-patch+json", "application/merge-patch+json", Self::APPLY];

    /// The patch type of a media type without parameters.
    pub fn parse(media_type: &str) -> Option<Self> {
        match media_type {
            "application/json-patch+json" => Some(Self::Json),
            "application/merge-patch+json" => Some(Self::Merge),
            "application/strategic-merge-patch+json" => Some(Self::Strategic),
            _ => None,
        }
    }
}

/// Why a patch cannot be applied.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum PatchError {
    /// 400: the patch is malformed.
    #[error("{0}")]
    Malformed(String),
    /// 422: it does not match the object.
    #[error("{0}")]
    Unprocessable(String),
    /// 422: a `test` operation of a JSON patch found another value.
    #[error("{0}")]
    TestFailed(String),
    /// 500: it cannot be applied, for a reason that upstream does not report as an error of the client.
    #[error("{0}")]
    Failed(String),
    /// 413: it has too many operations, or they are too costly.
    #[error("{0}")]
    TooLarge(String),
}

impl PatchError {
    /// The error response.
    pub fn to_status(&self) -> Status {
        match self {
            PatchError::Malformed(why) => Status::bad_request(why.clone()),
            // Upstream's message does not contain the cause.
            PatchError::Unprocessable(_) | PatchError::TestFailed(_) => Status {
                details: Some(Box::default()),
                ..Status::new(
                    Reason::Invalid,
                    "the server rejected our request due to an error in our request",
                )
            },
            PatchError::Failed(why) => Status { code: 500, ..Status::new(Reason::Unknown, why.clone()) },
            PatchError::TooLarge(why) => Status::too_large(why.clone()),
        }
    }
}

/// Applies a patch to a copy of an object. The result must be checked with [`check_patched`](crate::schema::check_patched).
pub fn apply(
    patch_type: PatchType,
    schema: Schema<'_>,
    object: &Value,
    patch: &Value,
) -> Result<Value, PatchError> {
    match patch_type {
        PatchType::Json => json::apply(object, patch),
        PatchType::Merge => merge::apply(object, patch),
        PatchType::Strategic => strategic::apply(schema, object, patch),
    }
}
