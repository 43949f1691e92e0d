//! ServiceAccounts, their tokens, and the answers to reviews of tokens and of access.

use crate::{ObjectMeta, Reference};
use jiff::Timestamp;
use serde_json::Value;

views! {
    /// A ServiceAccount.
    pub struct ServiceAccount: View {
        metadata: ObjectMeta = "metadata",
        mounts_token: Option<bool> = "automountServiceAccountToken",
        image_pull_secrets: Box<[Reference]> = "imagePullSecrets",
        secrets: Box<[Reference]> = "secrets",
    }

    /// A token that a projected volume or a CSI driver gets.
    pub struct WantedToken {
        audience: String = "audience",
        seconds: Option<i64> = "expirationSeconds",
    }

    /// A TokenRequest.
    pub struct TokenRequest: View {
        metadata: ObjectMeta = "metadata",
        spec: TokenSpec = "spec",
        status: TokenStatus = "status",
    }

    /// The spec of a TokenRequest.
    pub struct TokenSpec {
        audiences: Box<[String]> = "audiences",
        bound: Reference = "boundObjectRef",
        seconds: Option<i64> = "expirationSeconds",
    }

    /// The status of a TokenRequest.
    pub struct TokenStatus {
        token: String = "token",
        expires: Option<Timestamp> = "expirationTimestamp",
    }

    /// The answer to a TokenReview, or to a review of access.
    pub struct Review: View {
        status: ReviewStatus = "status",
    }

    /// The status of a review. A TokenReview has the first four fields, and a review of access has the others.
    pub struct ReviewStatus {
        authenticated: bool = "authenticated",
        audiences: Box<[String]> = "audiences",
        error: String = "error",
        user: User = "user",
        allowed: bool = "allowed",
        denied: bool = "denied",
        reason: String = "reason",
    }

    /// The user of a token.
    pub struct User {
        name: String = "username",
        uid: String = "uid",
        groups: Box<[String]> = "groups",
        /// A tree, since a key counts even if it has no list.
        extra: Option<Value> = "extra",
    }
}
