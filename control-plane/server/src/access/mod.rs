//! Servers share the flags that decide on access, with the contents of their files, so that all of them decide alike.
//!
//! The store has them in [groups](skep_settings::shared), under a key that no request can read. A server uses its own flags where they
//! equal the cluster's, and otherwise copies in its data directory. It publishes only what it has in force, so an invalid file does not
//! reach the others. A file that may change while the server runs is named by a link, which leads to the own file or to the copy.

mod files;
mod record;

pub(crate) use record::Record;

use crate::flags::Serve;
use crate::stored_settings::{self, Start, members};
use anyhow::{Result, bail, ensure};
use files::{Flags, Group};
use record::{Groups, Own, digest, digests};
use skep_auth::reload::is_in_force;
use skep_object::Status;
use skep_settings::shared::{AUDIT_DESTINATION, AUDIT_POLICY, LIVE, group_of};
use skep_store::{KeyValue, MemberId, Revision, Store};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::task::{JoinError, spawn_blocking};

/// The key of the [`Record`].
const KEY: &[u8] = skep_apiserver::encryption::ACCESS_KEY;
/// Time between two looks at the store and at the files.
const INTERVAL: Duration = Duration::from_secs(2);

/// The cluster's record, as far as this server knows it.
pub(crate) fn read(store: &Store) -> Result<Record> {
    Record::decode(store.get(KEY).as_ref())
}

/// Removes groups from the cluster.
pub(crate) async fn unset(store: &Store, names: &[&str]) -> Result<(), Status> {
    let changed = stored_settings::change(store, KEY, |stored| {
        let mut record = Record::decode(stored).map_err(Status::internal)?;
        record.groups.retain(|name, _| !names.contains(&name.as_str()));
        Ok(record)
    });
    changed.await.map(drop)
}

/// A server's own flags by their groups, and these with the contents of their files.
fn given(flags: &Serve) -> Result<(BTreeMap<&'static str, Flags>, Groups)> {
    let mut given = BTreeMap::<&str, Flags>::new();
    for (flag, values) in &flags.given {
        if let Some(name) = group_of(flag) {
            given.entry(name).or_default().insert(flag.clone(), values.clone());
        }
    }
    let groups = given.iter().map(|(name, flags)| Ok(((*name).to_owned(), files::read(flags)?)));
    let groups = groups.collect::<Result<_>>()?;
    Ok((given, groups))
}

/// Fails if an upgraded server would use the cluster's files in place of its own. `stored` are the keys of a snapshot.
pub(crate) fn check_upgrade(flags: &Serve, stored: &[KeyValue]) -> Result<()> {
    let record = Record::decode(stored.iter().find(|stored| stored.key == KEY))?;
    let Some(names) = record.overridden(&given(flags)?.1) else { return Ok(()) };
    bail!(
        "this server's {names} differs from that of an upgraded server, and would no longer have an effect: give that server this one's \
         and restart it, or remove the setting here"
    )
}

/// A file that may change while the server runs.
struct Live {
    /// The flag, and its group.
    name: &'static str,
    link: PathBuf,
    /// The server's own file, and what it had at the last look.
    own: Option<(PathBuf, Group)>,
    /// Whether the link leads to an edit of that file which is not in force yet.
    is_edited: bool,
    /// The digest of the cluster's group at the last look.
    seen: String,
}

/// This server's part in the shared flags.
pub(crate) struct Access {
    store: Store,
    /// The folder with copies and links.
    dir: PathBuf,
    own: Own,
    live: Vec<Live>,
    /// The version of the record and the members, if nothing is left to do for them.
    settled: Option<(Option<Revision>, Vec<MemberId>)>,
}

impl Access {
    /// Reads this server's files, and returns its flags with the cluster's in place of the shared ones.
    pub(crate) fn open(store: &Store, flags: &Serve, start: &Start) -> Result<(Access, Serve)> {
        let (given, groups) = given(flags)?;
        let (id, address) = (start.id.clone(), start.address.clone());
        let mut own = Own { id, member: store.member_id(), address, groups, ..Own::default() };
        let mut record = read(store)?;
        let settings = stored_settings::read(store, store.get(stored_settings::KEY).as_ref())?;
        let mut lacking = record.unshared(&settings);
        lacking.retain(|name| !given.contains_key(name));
        let is_restored =
            members(store).len() == 1 && settings.servers.values().all(|former| former.id != own.id);
        ensure!(
            lacking.is_empty() || !is_restored,
            "the snapshot is from before 0.5.0, and lacks {}, which the former servers had: set that on this server. If it is no \
             longer wanted, remove it after the first start",
            lacking.join(", ")
        );
        record.report(&own, &members(store));
        own.running = digests(&record.groups);

        let dir = std::path::absolute(flags.data_dir.join("access"))?;
        let (mut shared, mut live) = (Flags::new(), Vec::new());
        for (name, group) in &record.groups {
            match given.get(name.as_str()) {
                _ if name == AUDIT_DESTINATION => {}
                Some(flags) if own.groups.get(name) == Some(group) => shared.extend(flags.clone()),
                own => {
                    if own.is_some() {
                        tracing::warn!(
                            "using the cluster's {name}, and not this server's own, which differs"
                        );
                    }
                    shared.extend(files::write(group, &dir)?);
                }
            }
        }
        if shared.contains_key(AUDIT_POLICY) {
            shared.extend(audit_destination(given.get(AUDIT_DESTINATION), &record, &dir)?);
        }
        for name in LIVE {
            let Some(value) = shared.get_mut(name).and_then(|values| values.first_mut()) else { continue };
            let link = dir.join(name);
            files::link(&link, Path::new(value.as_os_str()))?;
            *value = link.clone().into_os_string();
            let file = given.get(name).and_then(|flags| flags.get(name)?.first()).map(PathBuf::from);
            let seen = own.running.get(name).cloned().unwrap_or_default();
            live.push(Live {
                name,
                link,
                own: file.zip(own.groups.get(name).cloned()),
                is_edited: false,
                seen,
            });
        }
        files::keep_only(&dir, &shared);
        let mut flags = flags.clone();
        flags.given.retain(|flag, _| group_of(flag).is_none());
        flags.given.extend(shared);
        Ok((Access { store: store.clone(), dir, own, live, settled: None }, flags))
    }

    /// Records what this server has and uses, unless no server of the cluster has such flags.
    pub(crate) async fn publish(&self) -> Result<Record, Status> {
        match self.published(self.store.get(KEY).as_ref())? {
            Some(record) => Ok(record),
            None => self.write().await,
        }
    }

    /// The record with this server's report; none if that has to be written.
    fn published(&self, stored: Option<&KeyValue>) -> Result<Option<Record>, Status> {
        let former = Record::decode(stored).map_err(Status::internal)?;
        let record = self.reported(former.clone());
        let is_current = if stored.is_some() { record == former } else { self.own.groups.is_empty() };
        Ok(is_current.then_some(record))
    }

    fn reported(&self, mut record: Record) -> Record {
        record.report(&self.own, &members(&self.store));
        record
    }

    async fn write(&self) -> Result<Record, Status> {
        let changed = stored_settings::change(&self.store, KEY, |stored| {
            Ok(self.reported(Record::decode(stored).map_err(Status::internal)?))
        });
        changed.await
    }

    /// Publishes the edits of this server's files, and follows those of the others.
    pub(crate) async fn run(mut self) {
        let mut failure = None;
        while let Ok((this, outcome)) = self.step().await {
            self = this;
            let outcome = outcome.err().map(|error| format!("{error:#}"));
            if let Some(error) = outcome.as_ref().filter(|_| outcome != failure) {
                tracing::warn!(error, "cannot share the files that decide on access; retrying");
            }
            failure = outcome;
            tokio::time::sleep(INTERVAL).await;
        }
    }

    /// Does all work with files outside the runtime.
    async fn step(mut self) -> Result<(Self, Result<()>), JoinError> {
        let (must_write, mut this) = spawn_blocking(move || (self.look(), self)).await?;
        if !matches!(must_write, Ok(true)) {
            return Ok((this, must_write.map(drop)));
        }
        let written = this.write().await.map_err(anyhow::Error::from);
        let follow = move || {
            let followed = written.and_then(|record| this.follow(&record));
            (this, followed.map(drop))
        };
        spawn_blocking(follow).await
    }

    /// Looks at the files and follows the record. Returns true instead if this server's report has to be written first.
    fn look(&mut self) -> Result<bool> {
        self.read_edits()?;
        let stored = self.store.get(KEY);
        let present = Some((stored.as_ref().map(|stored| stored.mod_revision), members(&self.store)));
        if self.settled != present {
            self.settled = None;
            let Some(record) = self.published(stored.as_ref())? else { return Ok(true) };
            if self.follow(&record)? {
                self.settled = present;
            }
        }
        Ok(false)
    }

    /// Links the own files that were edited, and takes those that are in force into the report.
    fn read_edits(&mut self) -> Result<()> {
        for live in &mut self.live {
            let Some((file, group)) = &mut live.own else { continue };
            let flags = Flags::from([(live.name.to_owned(), vec![file.clone().into_os_string()])]);
            // An editor may have removed the file for a moment.
            let Ok(present) = files::read(&flags) else { continue };
            if present.get(live.name) != group.get(live.name) {
                group.extend(present);
                let running = self.own.running.get(live.name).cloned();
                let has_effect = self.own.groups.get(live.name).map(digest) == running;
                if has_effect || Some(digest(group)) == running {
                    files::link(&live.link, file)?;
                    live.is_edited = true;
                } else {
                    tracing::warn!(
                        "the edit of {} has no effect, because the cluster's {} differed before",
                        file.display(),
                        live.name
                    );
                }
            }
            if live.is_edited && is_in_force(&live.link) {
                live.is_edited = false;
                self.own.groups.insert(live.name.to_owned(), group.clone());
                self.own.running.insert(live.name.to_owned(), digest(group));
                self.settled = None;
            }
        }
        Ok(())
    }

    /// Links the files of the record. Returns whether the report has all of them as running already.
    fn follow(&mut self, record: &Record) -> Result<bool> {
        let mut is_settled = true;
        for live in &mut self.live {
            // A change to other flags needs a restart.
            let Some(group) = record.groups.get(live.name).filter(|group| group.contains_key(live.name))
            else {
                continue;
            };
            let present = digest(group);
            // The record has not taken an edit, if another server's came first.
            let is_behind = !live.is_edited && self.own.running.get(live.name) != Some(&present);
            if present != live.seen || is_behind {
                let own = live.own.as_ref().filter(|(_, own)| own == group);
                let file = match own {
                    Some((file, _)) => Some(file.clone()),
                    None => files::write(group, &self.dir)?
                        .get(live.name)
                        .and_then(|all| all.first())
                        .map(PathBuf::from),
                };
                file.map_or(Ok(()), |file| files::link(&live.link, &file))?;
                (live.seen, live.is_edited) = (present, false);
            }
            if !live.is_edited && self.own.running.get(live.name) != Some(&live.seen) {
                is_settled = false;
                if is_in_force(&live.link) {
                    self.own.running.insert(live.name.to_owned(), live.seen.clone());
                }
            }
        }
        Ok(is_settled)
    }
}

/// The flags for audit events: a server's own if they name a destination, and otherwise the cluster's.
fn audit_destination(own: Option<&Flags>, record: &Record, dir: &Path) -> Result<Flags> {
    let is_complete = |flags: &&Flags| {
        flags.contains_key(AUDIT_DESTINATION) || flags.contains_key("audit-webhook-config-file")
    };
    match (own.filter(is_complete), record.groups.get(AUDIT_DESTINATION)) {
        (None, Some(group)) => files::write(group, dir),
        _ => Ok(own.cloned().unwrap_or_default()),
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;
    use skep_settings::shared::group_of;

    /// A new flag must be stored, be shared, or get a reason here.
    #[test]
    fn no_flag_stays_on_one_server_without_a_reason() {
        const REASONS: [(&str, &str); 6] = [
            (
                "it describes the machine",
                "advertise-address bind-address data-dir kubeconfig-host peer-address secure-port tls-san",
            ),
            (
                "it is the server's own identity",
                "proxy-client-cert-file proxy-client-key-file tls-cert-file tls-private-key-file",
            ),
            (
                "it tunes the server",
                "check-upgrade encryption-provider-config-automatic-reload event-ttl history-mib request-seats shutdown-delay-duration \
                 storage-quota-mib threads verbose",
            ),
            ("a join without it is refused, and a snapshot has it", "encryption-provider-config"),
            (
                "a difference is a problem",
                "api-address election-timeout manifests-dir manifests-prune scheduler-config",
            ),
            (
                "each server's backups have the whole cluster",
                "snapshot-dir snapshot-interval snapshot-key-file snapshot-retention snapshot-s3-bucket-lookup snapshot-s3-ca-file \
                 snapshot-s3-credentials-file snapshot-s3-endpoint snapshot-s3-region snapshot-url",
            ),
        ];
        let is_stored = |flag: &str| {
            skep_settings::find(flag.trim_start_matches("joining-")).is_some_and(|key| key.scope.is_stored())
        };
        let command = crate::flags::Cli::command();
        let flags = command.get_arguments().filter_map(clap::Arg::get_long);
        let own: std::collections::BTreeSet<&str> =
            flags.filter(|flag| !is_stored(flag) && group_of(flag).is_none()).collect();
        assert_eq!(own, REASONS.iter().flat_map(|(_, flags)| flags.split(' ')).collect());
    }
}
