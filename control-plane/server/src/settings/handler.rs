//! `/skep/v1/settings`: GET shows the cluster's settings, and PATCH changes them by an object of strings, with null for the default.

use super::Settings;
use crate::access;
use crate::stored_settings::{Record, Values, keys, value};
use http::header::CONTENT_TYPE;
use http::{Method, Response};
use http_body_util::{BodyExt, Limited};
use serde_json::{Value, json};
use skep_apiserver::{AuthorizedRequest, Handler};
use skep_macros::dyn_async;
use skep_object::{Reason, Status};
use skep_registry::cache::store_status;
use skep_registry::hooks::{Body, full};
use skep_settings::shared::{AUDIT_DESTINATION, group_of};
use skep_settings::{Key, Scope};
use skep_store::StoreError;
use std::collections::BTreeMap;

/// Maximum size of a request body, in bytes.
const MAX_BODY: usize = 64 << 10;
const PLUGIN_LISTS: [&str; 2] = ["enable-admission-plugins", "disable-admission-plugins"];

/// Checks one change, and returns the name and the value in their stored form.
fn checked(name: &str, text: Option<&str>) -> Result<(&'static str, Option<String>), String> {
    let key = skep_settings::find(name)
        .ok_or_else(|| format!("there is no setting {name:?}: `skep settings` lists those of the cluster"))?;
    let normal = match key.scope {
        Scope::Cluster => text.map(|text| skep_settings::value::normal(key.kind, text)).transpose(),
        Scope::Fixed => Err("is chosen at `skep init`, and this command cannot change it".to_owned()),
        Scope::Shared => {
            Err("comes from a server: change it in /etc/skep/config.yaml on one of them".to_owned())
        }
        _ => Err("is a setting of each machine: change it in /etc/skep/config.yaml there".to_owned()),
    };
    Ok((key.name, normal.map_err(|why| format!("{name} {why}"))?))
}

/// Refuses an admission plugin that is both enabled and disabled.
fn check_plugins(values: &Values) -> Result<(), String> {
    let [enabled, disabled] = PLUGIN_LISTS.map(|name| values.get(name).map_or("", String::as_str));
    match enabled.split_terminator(',').find(|plugin| disabled.split(',').any(|other| other == *plugin)) {
        Some(plugin) => {
            Err(format!("{plugin} would be in both {}: remove it from one list", PLUGIN_LISTS.join(" and ")))
        }
        None => Ok(()),
    }
}

/// The answer to a failed read. The store's own message is about writes.
fn unreadable(error: StoreError) -> Status {
    match error {
        StoreError::Failed(why) => Status::unavailable(format!("the settings cannot be read: {why}")),
        other => store_status(other),
    }
}

impl Settings {
    /// Makes all changes or none.
    async fn patch(&self, body: Body, user: &str) -> Result<Record, Status> {
        let invalid =
            || Status::bad_request(r#"expected at most 64 KiB of JSON such as {"gateway": "true"}"#);
        let body = Limited::new(body, MAX_BODY).collect().await.map_err(|_| invalid())?.to_bytes();
        let sent: BTreeMap<String, Option<String>> = serde_json::from_slice(&body).map_err(|_| invalid())?;
        let group = |(name, text): (&String, &Option<String>)| {
            group_of(name).filter(|group| text.is_none() && *group != AUDIT_DESTINATION)
        };
        let unset: Vec<&str> = sent.iter().filter_map(group).collect();
        let changes: Result<Vec<_>, _> = sent
            .iter()
            .filter(|change| group(*change).is_none())
            .map(|(name, text)| checked(name, text.as_deref()))
            .collect();
        let changes = changes.map_err(Status::bad_request)?;
        let edit = |record: &mut Record| {
            if let Some(why) = record.older_servers() {
                return Err(Status::new(Reason::Conflict, why));
            }
            changes.iter().for_each(|(name, value)| record.set(name, value.clone()));
            // Flags may name a plugin in both lists, which must not prevent other changes.
            if changes.iter().any(|(name, _)| PLUGIN_LISTS.contains(name)) {
                check_plugins(&record.values).map_err(Status::bad_request)?;
            }
            // Every server must be able to start with the result.
            self.flags.with(&record.values).map(drop).map_err(|why| Status::bad_request(why.to_string()))
        };
        let record = self.change(edit).await?;
        if !unset.is_empty() {
            access::unset(&self.store, &unset).await?;
        }
        tracing::info!(user, names = ?sent.keys(), "settings of the cluster were changed");
        Ok(record)
    }

    fn report(&self, record: &Record) -> anyhow::Result<Value> {
        let row = |key: &'static Key| {
            let (running, line) = (value(&self.start.running, key), self.start.lines.get(key.name));
            (key.name, json!({"value": value(&record.values, key), "running": running, "line": line}))
        };
        let settings: Value = keys(Scope::Fixed).chain(keys(Scope::Cluster)).map(row).collect();
        let access = access::read(&self.store)?;
        let (mut problems, mut warnings) = (record.problems(), record.warnings(&self.start.lines));
        problems.extend(access.problems(record));
        warnings.extend(access.warning(&self.start.id));
        Ok(json!({"settings": settings, "problems": problems, "warnings": warnings}))
    }
}

#[dyn_async]
impl Handler for Settings {
    async fn handle(&self, authorized: AuthorizedRequest) -> Result<Response<Body>, Status> {
        let AuthorizedRequest { info, user, request, .. } = authorized;
        let (parts, body) = request.into_parts();
        let record = match parts.method {
            _ if info.path != skep_settings::PATH => return Err(Status::unknown_path()),
            Method::GET => {
                self.store.barrier().await.map_err(unreadable)?;
                self.current().map_err(Status::internal)?
            }
            Method::PATCH => self.patch(body, &user.name).await?,
            _ => return Err(Status::method_not_allowed()),
        };
        let body = full(self.report(&record).map_err(Status::internal)?.to_string());
        Response::builder().header(CONTENT_TYPE, "application/json").body(body).map_err(Status::internal)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plugin_cannot_be_in_both_lists() {
        let check = |lists: [&str; 2]| {
            check_plugins(&PLUGIN_LISTS.map(String::from).into_iter().zip(lists.map(String::from)).collect())
        };
        assert!(check(["A,B", "C,B"]).unwrap_err().starts_with("B would be in both"));
        assert_eq!([["", ""], ["A", "AB"]].map(check), [Ok(()), Ok(())]);
    }

    #[test]
    fn a_failed_read_does_not_mention_writes() {
        let status = unreadable(StoreError::Failed("no quorum".into()));
        assert_eq!(status.message, "the settings cannot be read: no quorum");
    }
}
