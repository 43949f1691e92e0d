//! Copies of deleted namespaces, as they were at the moment of their deletion.
//!
//! Each server follows the store, and reads a namespace from the history, at the revision before its deletion. So no deletion waits for a
//! copy, or fails with it. A copy has the namespace's objects but for its events, the volumes of its claims, and the definitions of its custom
//! resources. Its cost depends only on the size of the namespace.
//!
//! The copies have a directory and a budget of their own. Those of the namespaces that existed for the shortest time give way first, so
//! that somebody who creates and deletes many namespaces displaces only their own.

use super::file::{Header, content};
use super::name::{TIME, split_time};
use super::room::{self, Disk};
use super::save::PARTIAL;
use super::{SnapshotError, blocking, failed, names, write};
use crate::encryption::Settings;
use jiff::{SignedDuration, Timestamp};
use serde_json::Value;
use skep_object::json::text;
use skep_registry::cache::REGISTRY;
use skep_store::{Event, EventKind, KeyValue, Store, StoreError, WatchEnd, WatchItem, prefix_end};
use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The key prefixes of namespaces, and of what a copy has from outside its namespace.
pub const NAMESPACES: &str = "/registry/core/namespaces/";
/// See [`NAMESPACES`].
pub const VOLUMES: &str = "/registry/core/persistentvolumes/";
/// See [`NAMESPACES`].
pub const DEFINITIONS: &str = "/registry/apiextensions.k8s.io/customresourcedefinitions/";

const SUFFIX: &str = ".namespace";
const KEPT_FOR: SignedDuration = SignedDuration::from_hours(7 * 24);
const MOST_COPIES: usize = 500;
/// All copies take at most this many bytes, and at most the disk's size divided by `SHARE`.
const MOST_BYTES: u64 = 256 << 20;
const SHARE: u64 = 50;
/// Interval at which old copies are removed while no namespace is deleted.
const TIDY: Duration = Duration::from_secs(3600);

/// The directory of the copies. It is removed with the store, since they belong to its cluster.
pub fn directory(data_dir: &Path) -> PathBuf {
    data_dir.join("store/deleted-namespaces")
}

/// A deleted namespace, as the name of its copy describes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Deletion {
    /// Its name.
    pub namespace: String,
    /// The last revision before the deletion.
    pub revision: u64,
    /// When it was deleted.
    pub time: Timestamp,
    /// For how many seconds it had existed.
    lifetime: u64,
}

impl Deletion {
    /// The name of the copy.
    pub fn file(&self) -> String {
        format!(
            "{}_{}_{}s_{}{SUFFIX}",
            self.namespace,
            self.revision,
            self.lifetime,
            self.time.strftime(TIME)
        )
    }

    fn parse(file: &str) -> Option<Deletion> {
        let (start, time) = split_time(file.strip_suffix(SUFFIX)?)?;
        let (namespace, numbers) = start.strip_suffix("s_")?.split_once('_')?;
        let (revision, lifetime) = numbers.split_once('_')?;
        Some(Deletion {
            namespace: namespace.to_owned(),
            revision: revision.parse().ok()?,
            time,
            lifetime: lifetime.parse().ok()?,
        })
    }

    /// The deletion that begins with this change of a namespace.
    fn of(event: &Event, now: Timestamp) -> Option<Deletion> {
        let [old, new] = [&event.prev.as_ref()?.value, &event.value]
            .map(|json| serde_json::from_slice::<Value>(json).unwrap_or_default());
        let time = |object: &Value, field| text(&object["metadata"], field).parse::<Timestamp>().ok();
        if time(&old, "deletionTimestamp").is_some() {
            return None;
        }
        let deleted = time(&new, "deletionTimestamp").or((event.kind == EventKind::Delete).then_some(now))?;
        let lifetime = deleted.duration_since(time(&old, "creationTimestamp").unwrap_or(deleted)).as_secs();
        let namespace = text(&old, "/metadata/name").to_owned();
        Some(Deletion {
            namespace,
            revision: event.revision - 1,
            time: deleted,
            lifetime: lifetime.try_into().unwrap_or(0),
        })
    }
}

/// The copies in a data directory, the oldest first. Blocks on the disk.
pub fn list(data_dir: &Path) -> Vec<Deletion> {
    let mut all: Vec<_> =
        names(&directory(data_dir)).iter().filter_map(|file| Deletion::parse(file)).collect();
    all.sort_by_key(|deletion| deletion.revision);
    all
}

/// The objects of a copy. The store is locked for one kind at a time.
fn objects(store: &Store, namespace: &str, at: u64) -> Result<Vec<KeyValue>, StoreError> {
    let get = |prefix: &str, name: &str| store.get_at([prefix, name].concat().as_bytes(), at);
    let mut all = Vec::from_iter(get(NAMESPACES, namespace)?);
    let (mut next, end) = (REGISTRY.as_bytes().to_vec(), prefix_end(REGISTRY.as_bytes()));
    while let Some(first) = store.page(&next, &end, 1, at)?.pop() {
        let key = String::from_utf8_lossy(&first.key[REGISTRY.len()..]).into_owned();
        let [group, plural] = [0, 1].map(|part| key.split('/').nth(part).unwrap_or_default());
        let kind = format!("{REGISTRY}{group}/{plural}/");
        next = prefix_end(kind.as_bytes()).max([&first.key[..], b"\0"].concat());
        if (group, plural) == ("core", "events") {
            continue;
        }
        let start = format!("{kind}{namespace}/").into_bytes();
        let found = store.page(&start, &prefix_end(&start), 0, at)?;
        if !found.is_empty() {
            all.extend(get(DEFINITIONS, &format!("{plural}.{group}"))?);
        }
        for claim in found.iter().filter(|_| (group, plural) == ("core", "persistentvolumeclaims")) {
            let claim: Value = serde_json::from_slice(&claim.value).unwrap_or_default();
            all.extend(get(VOLUMES, text(&claim, "/spec/volumeName"))?);
        }
        all.extend(found);
    }
    all.sort_by(|one, other| one.key.cmp(&other.key));
    all.dedup_by(|one, other| one.key == other.key);
    Ok(all)
}

/// Removes the copies that are too old, and those that do not fit into `budget` bytes beside the copy `new`.
fn prune(data_dir: &Path, new: Option<&Deletion>, budget: u64, now: Timestamp) -> Result<(), SnapshotError> {
    let (dir, mut others) = (directory(data_dir), list(data_dir));
    others.retain(|other| Some(other) != new);
    let is_recent = |copy: &Deletion| now.duration_since(copy.time) < KEPT_FOR;
    others.sort_by_key(|other| (is_recent(other), other.lifetime));
    let files: Vec<_> = others.iter().map(Deletion::file).collect();
    let kept = new.map_or(0, |new| room::sizes(&dir, &[new.file()])[0]);
    let count = room::above(&room::sizes(&dir, &files), kept, budget)
        .max(others.partition_point(|other| !is_recent(other)))
        .max((others.len() + usize::from(new.is_some())).saturating_sub(MOST_COPIES));
    room::remove(&dir, &files[..count])
}

/// Copies a namespace, if the copy fits into its budget and leaves the room for a regular snapshot.
async fn keep(
    store: &Store,
    settings: &Settings,
    deletion: Deletion,
    disk: Disk,
) -> Result<(), SnapshotError> {
    let (dir, budget) = (directory(&settings.data_dir), MOST_BYTES.min(disk.total / SHARE));
    let path = dir.join(deletion.file());
    let (source, files, Deletion { namespace, revision, .. }) =
        (store.clone(), settings.clone(), deletion.clone());
    let prepared = blocking(move || {
        let objects = objects(&source, &namespace, revision)?;
        let size: u64 = objects.iter().map(|kv| (kv.key.len() + kv.value.len()) as u64).sum();
        if size > budget {
            return Err(SnapshotError::Impossible(format!("it is larger than {} MiB", budget >> 20)));
        }
        disk.check(&dir, size + 2 * source.size().1)?;
        DirBuilder::new().recursive(true).mode(0o700).create(&dir).map_err(failed("write", &dir))?;
        Ok((Header::without_cas(&files)?, objects))
    });
    let (header, objects) = prepared.await?;
    write(&path, content(&header, store.excerpt(objects, revision))?).await?;
    let data_dir = settings.data_dir.clone();
    blocking(move || prune(&data_dir, Some(&deletion), budget, Timestamp::now())).await
}

/// Copies each namespace that is deleted, until the future is dropped or the store is closed. It begins with those in the store's
/// history, which an earlier process may have missed.
pub async fn run(store: Store, settings: Settings) {
    let data_dir = settings.data_dir.clone();
    let earlier = blocking(move || {
        let dir = directory(&data_dir);
        let partial: Vec<_> = names(&dir).into_iter().filter(|name| name.ends_with(PARTIAL)).collect();
        // What stays is small, and the next start tries again.
        let _ =
            room::remove(&dir, &partial).and_then(|()| prune(&data_dir, None, MOST_BYTES, Timestamp::now()));
        Ok(list(&data_dir).last().map_or(0, |last| last.revision + 1))
    });
    let mut done = earlier.await.unwrap_or(0);
    loop {
        let mut watcher = match store.watch(NAMESPACES.as_bytes(), done.max(store.oldest_revision())) {
            Ok(watcher) => watcher,
            Err(StoreError::Closed) => return,
            // The history was compacted this moment.
            Err(_) => continue,
        };
        loop {
            match tokio::time::timeout(TIDY, watcher.next()).await {
                Ok(Ok(WatchItem::Events { revision, events })) => {
                    for deletion in events.iter().filter_map(|event| Deletion::of(event, Timestamp::now())) {
                        let (namespace, data_dir) = (deletion.namespace.clone(), settings.data_dir.clone());
                        let kept = async {
                            keep(&store, &settings, deletion, blocking(move || Disk::of(&data_dir)).await?)
                                .await
                        };
                        if let Err(error) = kept.await {
                            tracing::warn!(%namespace, %error, "cannot keep a copy of a deleted namespace");
                        }
                    }
                    done = revision;
                }
                Ok(Ok(WatchItem::Progress(_))) => {}
                Ok(Err(WatchEnd::Lagged(_))) => break,
                Ok(Err(WatchEnd::Closed)) => return,
                Err(_) => {
                    let data_dir = settings.data_dir.clone();
                    if let Err(error) =
                        blocking(move || prune(&data_dir, None, MOST_BYTES, Timestamp::now())).await
                    {
                        tracing::warn!(%error, "cannot remove old copies of deleted namespaces");
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{Cluster, SECRET, put};
    use super::super::{read, restore};
    use super::*;
    use serde_json::json;
    use skep_testing::wait;
    use std::fs;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_copy_has_the_namespace_as_it_was_at_its_deletion_and_nothing_else() {
        let cluster = Cluster::start(None).await;
        let (store, data_dir) = (&cluster.store, &cluster.settings.data_dir);
        let namespace = json!({"metadata": {"name": "shop"}}).to_string();
        let own = [
            ("apiextensions.k8s.io/customresourcedefinitions/as.example.org", "{}"),
            ("core/namespaces/shop", &namespace),
            ("core/persistentvolumeclaims/shop/a", r#"{"spec":{"volumeName":"used"}}"#),
            ("core/persistentvolumes/used", "{}"),
            ("core/secrets/shop/a", SECRET),
            ("example.org/as/shop/a", "{}"),
        ];
        let others = [
            "core/events/shop/a",
            "core/persistentvolumes/other",
            "core/secrets/shop-2/a",
            "core/nodes/shop",
        ];
        for (key, value) in own.into_iter().chain(others.map(|key| (key, "{}"))) {
            put(store, format!("{REGISTRY}{key}"), value).await;
        }
        let deleted =
            json!({"metadata": {"name": "shop", "deletionTimestamp": Timestamp::now()}}).to_string();
        for value in [&deleted, &format!("{deleted} ")] {
            put(store, format!("{NAMESPACES}shop"), value).await;
        }
        put(store, format!("{REGISTRY}core/secrets/shop/a"), "later").await;
        // As after a crash, the deletion is over before the server looks.
        let task = tokio::spawn(run(store.clone(), cluster.settings.clone()));
        let copy = wait::value("there is a copy", async || list(data_dir).pop()).await;
        let path = directory(data_dir).join(copy.file());
        let (_, kvs) = read(&path, None, |_| true).await.unwrap();
        let found = kvs.iter().map(|kv| (&kv.key[REGISTRY.len()..], &kv.value[..]));
        assert!(found.eq(own.map(|(key, value)| (key.as_bytes(), value.as_bytes()))), "{kvs:?}");
        let content = String::from_utf8_lossy(&fs::read(&path).unwrap()).into_owned();
        assert!(!content.contains(SECRET) && !content.contains("PRIVATE KEY"));
        let refusal = restore(&path, &data_dir.join("new"), None).await.unwrap_err();
        assert!(refusal.to_string().contains("only one namespace"), "{refusal}");

        for disk in [Disk { total: 1 << 40, free: 1 << 30 }, Disk { total: 1000, free: 1 << 40 }] {
            let other = Deletion { lifetime: 9, ..copy.clone() };
            assert!(keep(store, &cluster.settings, other, disk).await.is_err());
        }
        assert_eq!(list(data_dir), [copy]);
        cluster.stop().await;
        task.await.unwrap();
    }

    #[test]
    fn many_short_lived_namespaces_displace_only_each_other() {
        let (data_dir, now) = (tempfile::tempdir().unwrap(), Timestamp::from_second(1_700_000_000).unwrap());
        let (data_dir, dir) = (data_dir.path(), directory(data_dir.path()));
        fs::create_dir_all(&dir).unwrap();
        let add = |namespace: &str, revision, lifetime, size| {
            let copy = Deletion { namespace: namespace.to_owned(), revision, time: now, lifetime };
            fs::write(dir.join(copy.file()), vec![0; size]).unwrap();
            copy
        };
        let shop = add("shop", 1, 86_400, 100);
        let tests: Vec<_> = (2..600).map(|revision| add("test", revision, 30, 1)).collect();
        prune(data_dir, tests.last(), 1000, now).unwrap();
        assert_eq!(
            list(data_dir),
            [std::slice::from_ref(&shop), &tests[tests.len() + 1 - MOST_COPIES..]].concat()
        );
        let large = add("large", 600, 1, 900);
        prune(data_dir, Some(&large), 1000, now).unwrap();
        assert_eq!(list(data_dir), [shop, large]);
        prune(data_dir, None, 1000, now + KEPT_FOR).unwrap();
        assert_eq!(list(data_dir), []);
    }
}
