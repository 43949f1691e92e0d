//! Which migration runs, and what its status and that of a CustomResourceDefinition say.

use crate::objects::set_condition;
use jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};
use skep_object::Status;
use skep_object::conditions::Condition;
use skep_views::extensions::Definition;
use skep_views::{ConditionDetails, FromTree, Header, ObjectMeta, Text, WithTree, views};

const RUNNING: &str = "Running";
const SUCCEEDED: &str = "Succeeded";
const FAILED: &str = "Failed";
/// The condition of a definition.
const MIGRATING: &str = "StorageMigrating";
/// How long a migration waits for an unknown resource, whose definition may have been created with it.
const GRACE: SignedDuration = SignedDuration::from_mins(1);

views! {
    /// A StorageVersionMigration.
    pub(super) struct Migration: View {
        metadata: ObjectMeta = "metadata",
        resource: Resource = "spec" / "resource",
        status: MigrationStatus = "status",
    }

    pub(super) struct Resource {
        group: Text = "group",
        plural: Text = "resource",
    }

    pub(super) struct MigrationStatus {
        conditions: Box<[ConditionDetails]> = "conditions",
        resource_version: Text = "resourceVersion",
    }
}

impl Migration {
    fn is(&self, kind: &str) -> bool {
        self.status.conditions.iter().any(|one| one.affirms(kind))
    }

    pub(super) fn has_ended(&self) -> bool {
        self.is(SUCCEEDED) || self.is(FAILED)
    }

    pub(super) fn is_running(&self) -> bool {
        self.is(RUNNING)
    }

    /// The revision after which all objects were written in the current storage version; none if it is not recorded yet.
    pub(super) fn checkpoint(&self) -> Option<u64> {
        self.status.resource_version.parse().ok()
    }

    /// Whether it still waits for its resource to be served.
    pub(super) fn may_wait(&self, now: Timestamp) -> bool {
        self.metadata.creation_timestamp.is_some_and(|created| now.duration_since(created) < GRACE)
    }
}

/// Of the migrations of one resource, the one to work on: the running one, or else the oldest that has not ended.
pub(super) fn current(migrations: impl Iterator<Item = WithTree<Migration>>) -> Option<WithTree<Migration>> {
    let open = migrations.filter(|migration| !migration.has_ended());
    open.min_by_key(|one| (!one.is_running(), one.metadata.creation_timestamp, one.metadata.name.clone()))
}

fn set(object: &mut Value, [kind, status, reason]: [&'static str; 3], message: String, now: Timestamp) {
    let generation = Header::from_tree(object).metadata.generation.unwrap_or(0);
    set_condition(object, &Condition { kind, status, reason, message }, generation, now);
}

/// The migration with the condition `Running`, which names the error after which the controller tries again.
pub(super) fn running(migration: &Value, error: Option<&str>, now: Timestamp) -> Value {
    let mut migration = migration.clone();
    let retry = error.map(|error| format!("; retrying after an error: {error}")).unwrap_or_default();
    set(
        &mut migration,
        [RUNNING, "True", "MigrationRunning"],
        format!("The migration is running{retry}"),
        now,
    );
    migration
}

/// The migration after its end; `failure` is the cause if it has failed.
pub(super) fn ended(migration: &Value, failure: Option<&str>, now: Timestamp) -> Value {
    let mut migration = migration.clone();
    set(&mut migration, [RUNNING, "False", "MigrationCompleted"], "Migration completed".to_owned(), now);
    let result = match failure {
        None => [SUCCEEDED, "True", "StorageVersionMigrationSucceeded"],
        Some(_) => [FAILED, "True", "StorageVersionMigrationFailed"],
    };
    set(&mut migration, result, failure.unwrap_or_default().to_owned(), now);
    migration
}

/// The patch that gives a definition this status, unless the definition has changed.
fn status_patch(definition: &Value) -> Value {
    json!({
        "metadata": {"resourceVersion": definition["metadata"]["resourceVersion"]},
        "status": definition["status"],
    })
}

/// The patch of a definition whose objects are migrated from now on. The condition records the definition's generation.
pub(super) fn definition_begun(mut definition: Value, migration: &str, now: Timestamp) -> Value {
    let message = format!("Migration {migration} is running");
    set(&mut definition, [MIGRATING, "True", "MigrationRunning"], message, now);
    status_patch(&definition)
}

/// The patch of a definition after a migration; none if it is not being migrated. The former storage versions are removed only after a
/// success, and only if the storage version cannot have changed meanwhile.
pub(super) fn definition_ended(mut definition: Value, is_success: bool, now: Timestamp) -> Option<Value> {
    let Definition { metadata, spec, conditions } = Definition::from_tree(&definition);
    let begun = conditions.iter().find(|one| one.affirms(MIGRATING))?;
    let is_unchanged = begun.observed_generation == metadata.generation;
    let (reason, message) = match (is_success, is_unchanged) {
        (true, true) => {
            let storage = spec.versions.iter().filter(|one| one.storage);
            definition["status"]["storedVersions"] = storage.map(|one| one.name.as_str()).collect();
            ("MigrationSucceeded", "The migration has succeeded and the stored versions have been updated")
        }
        (true, false) => (
            "MigrationSucceeded",
            "The migration has succeeded but the stored versions have not been updated due to a generation mismatch",
        ),
        (false, _) => ("MigrationFailed", "The migration has failed"),
    };
    set(&mut definition, [MIGRATING, "False", reason], message.to_owned(), now);
    Some(status_patch(&definition))
}

/// Whether the same request may succeed later.
pub(super) fn is_temporary(status: &Status) -> bool {
    matches!(status.code, 404 | 409 | 410 | 429 | 500..)
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_object::GroupResource;
    use skep_object::json::text;

    fn at(time: &str) -> Timestamp {
        format!("2026-05-01T{time}Z").parse().unwrap()
    }

    fn migration(name: &str, created: &str) -> Value {
        json!({"metadata": {"name": name, "creationTimestamp": at(created).to_string()}})
    }

    #[test]
    fn migrations_of_a_resource_run_one_after_another_by_age() {
        let name = |all: &[&Value]| {
            current(all.iter().map(|one| (*one).clone().into())).map(|one| one.metadata.name.to_string())
        };
        let (old, new, now) = (migration("b", "12:00:00"), migration("a", "12:00:01"), at("12:01:00"));
        assert_eq!(name(&[&new, &old]).unwrap(), "b");
        assert_eq!(name(&[&old, &running(&new, None, now)]).unwrap(), "a");
        assert_eq!(name(&[&ended(&old, None, now), &new]).unwrap(), "a");
        assert_eq!(name(&[&ended(&old, None, now), &ended(&new, Some("why"), now)]), None);
        assert!(Migration::from_tree(&new).may_wait(now) && !Migration::from_tree(&old).may_wait(now));
    }

    #[test]
    fn stored_versions_are_removed_only_after_a_success_with_an_unchanged_definition() {
        let now = at("12:00:00");
        let mut definition = json!({
            "metadata": {"generation": 2, "resourceVersion": "7"},
            "spec": {"versions": [{"name": "v1", "storage": false}, {"name": "v2", "storage": true}]},
            "status": {"storedVersions": ["v1", "v2"], "conditions": [{"type": "Established"}]},
        });
        assert_eq!(definition_ended(definition.clone(), true, now), None, "no migration has begun");
        definition["status"] = definition_begun(definition.clone(), "m", now)["status"].take();
        for (generation, is_success, stored, reason) in [
            (2, true, json!(["v2"]), "MigrationSucceeded"),
            (3, true, json!(["v1", "v2"]), "MigrationSucceeded"),
            (2, false, json!(["v1", "v2"]), "MigrationFailed"),
        ] {
            definition["metadata"]["generation"] = generation.into();
            let patch = definition_ended(definition.clone(), is_success, now).unwrap();
            let condition = &patch["status"]["conditions"][1];
            assert_eq!(patch["status"]["storedVersions"], stored);
            assert_eq!((text(condition, "/status"), text(condition, "/reason")), ("False", reason));
            assert_eq!(patch["metadata"]["resourceVersion"], "7");
            assert_eq!(definition_ended(patch, true, now), None, "it has ended already");
        }
    }

    #[test]
    fn a_version_that_is_no_longer_served_is_not_taken_for_a_deleted_object() {
        assert!(Status::not_found(&GroupResource::new("", "pods"), "a").is_missing("a"));
        assert!(!Status::unknown_path().is_missing("a") && is_temporary(&Status::unknown_path()));
    }
}
