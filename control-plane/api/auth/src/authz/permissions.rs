//! Answers the authorization checks of CEL expressions.

use super::Rbac;
use skep_api::expressions::conditions::{Access, AccessDecision, Permissions};
use skep_registry::request::UserInfo;
use std::fmt;

/// The permissions of a user.
pub struct UserPermissions<'a> {
    /// The authorizer.
    pub rbac: &'a Rbac,
    /// The user.
    pub user: &'a UserInfo,
}

impl fmt::Debug for UserPermissions<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("UserPermissions").field(&self.user.name).finish()
    }
}

/// The user that a service account authenticates as, without `system:authenticated`, as upstream checks it.
fn account_user(namespace: &str, name: &str) -> UserInfo {
    UserInfo {
        name: format!("system:serviceaccount:{namespace}:{name}"),
        groups: vec!["system:serviceaccounts".into(), format!("system:serviceaccounts:{namespace}")],
        ..UserInfo::default()
    }
}

impl Permissions for UserPermissions<'_> {
    fn check(&self, account: Option<(&str, &str)>, access: &Access<'_>) -> AccessDecision {
        let decided = match account {
            None => self.rbac.decide(self.user, access),
            Some((namespace, name)) => self.rbac.decide(&account_user(namespace, name), access),
        };
        let allowed = decided.is_ok();
        let (Ok(reason) | Err(reason)) = decided;
        AccessDecision { allowed, reason }
    }
}
