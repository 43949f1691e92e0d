//! The flags of the server that decide on access. Servers share them, with the contents of their files.

use crate::Scope;

/// The group with the audit policy.
pub const AUDIT_POLICY: &str = "audit-policy-file";
/// The group that says where audit events go. A server gets the cluster's only if it has none.
pub const AUDIT_DESTINATION: &str = "audit-log-path";
/// The files whose changes apply without a restart. Each has the name of its group.
pub const LIVE: [&str; 3] = [AUDIT_POLICY, "authentication-config", "authorization-config"];

/// Flags that need or exclude each other, and so change together: the name of each group, and how its flags begin.
const GROUPS: [(&str, &str); 7] = [
    (AUDIT_DESTINATION, "audit-log-"),
    (AUDIT_DESTINATION, "audit-webhook-"),
    ("authentication-config", "oidc-"),
    ("authentication-token-webhook-config-file", "authentication-token-webhook-"),
    ("authorization-config", "authorization-webhook-"),
    ("requestheader-client-ca-file", "requestheader-"),
    ("token-auth-file", "token-auth-file"),
];

/// The group of a flag, if servers share it.
#[must_use]
pub fn group_of(flag: &str) -> Option<&'static str> {
    let setting = crate::find(flag).filter(|key| key.scope == Scope::Shared).map(|key| key.name);
    setting.or_else(|| GROUPS.iter().find(|(_, start)| flag.starts_with(start)).map(|(group, _)| *group))
}
