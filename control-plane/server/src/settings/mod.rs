//! The settings of the cluster, which are in the store and take precedence over the flags of a server.

mod handler;

use crate::access::Access;
use crate::authority::Keyring;
use crate::flags::Serve;
use crate::network::Network;
use crate::setup::Setup;
use crate::stored_settings::{KEY, Record, Start, Values, keys, members, read, value};
use anyhow::Context;
use skep_base::file::{self, Durability};
use skep_object::Status;
use skep_settings::Scope;
use skep_store::{KeyValue, Store};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

/// The file in the data directory with [`Start::id`].
const ID_FILE: &str = "server-id";
/// How long a start waits for a quorum. Without one, the server starts with its own copy of the settings.
const QUORUM_WAIT: Duration = Duration::from_secs(3);
/// Delay after an error of the store.
const RETRY: Duration = Duration::from_millis(200);

/// This server's access to the settings.
pub(crate) struct Settings {
    store: Store,
    flags: Serve,
    start: Start,
    /// Whether the server had a quorum at its start.
    has_quorum: bool,
}

/// Reads or creates the identity of a data directory.
fn identity(data_dir: &Path) -> String {
    let path = data_dir.join(ID_FILE);
    std::fs::read_to_string(&path).ok().filter(|id| !id.is_empty()).unwrap_or_else(|| {
        let id = uuid::Uuid::new_v4().to_string();
        if let Err(error) = file::replace(&path, id.as_bytes(), 0o600, Durability::New) {
            tracing::warn!(%error, "cannot write {}; the next start may apply this server's flags again", path.display());
        }
        id
    })
}

/// Waits until this server has all writes that the cluster has confirmed.
async fn catch_up(store: &Store) {
    while store.members().len() > 1 && store.barrier().await.is_err() {
        sleep(RETRY).await;
    }
}

impl Settings {
    /// Applies the edits of this server's flags to the cluster, and gives `setup` the cluster's settings and shared flags.
    pub(crate) async fn open(setup: &mut Setup) -> anyhow::Result<(Arc<Settings>, Option<Access>)> {
        let (store, flags) = (setup.store.clone(), setup.flags.clone());
        let has_quorum = timeout(QUORUM_WAIT, catch_up(&store)).await.is_ok();
        let (id, address) = (identity(&flags.data_dir), setup.address.to_string());
        let start = Start { id, address, lines: flags.lines(), running: Values::new() };
        let mut this = Settings { store, flags, start, has_quorum };
        let running = this.current()?.values;
        let (access, flags) = match this.flags.is_for_tests {
            true => (None, this.flags.clone()),
            false => Access::open(&this.store, &this.flags, &this.start)
                .map(|(access, flags)| (Some(access), flags))?,
        };
        setup.flags = flags.with(&running).context(
            "this version cannot use a setting of the cluster: give this server a valid value, which replaces the cluster's",
        )?;
        setup.network = Network::new(&setup.flags)?;
        if setup.flags.own_keys != this.flags.own_keys {
            setup.keyring =
                Arc::new(Keyring::open(&setup.flags.data_dir.join("pki"), true, &setup.flags.own_keys)?);
        }
        // The server's own flags were tried before it joined.
        if let Some(own) = setup.audit.take() {
            own.stop().await;
        }
        setup.audit = setup.flags.audit.start()?;
        for key in keys(Scope::Cluster) {
            let stored = value(&running, key);
            if stored != value(&this.start.lines, key) {
                tracing::info!(
                    value = stored,
                    "{} has the cluster's value; `skep settings` changes it",
                    key.name
                );
            }
        }
        this.start.running = running;
        let this = Arc::new(this);
        let recorded = tokio::spawn(this.clone().record_start());
        if has_quorum {
            // With a full disk, the task goes on while the server serves deletions.
            let _ = timeout(QUORUM_WAIT, recorded).await;
        }
        Ok((this, access))
    }

    /// Shares this server's flags from now on. Call it when they have proved valid.
    pub(crate) async fn share(&self, access: Access) -> JoinHandle<()> {
        if self.has_quorum {
            // The task repeats a failed write.
            let _ = timeout(QUORUM_WAIT, access.publish()).await;
        }
        tokio::spawn(access.run())
    }

    async fn record_start(self: Arc<Self>) {
        while let Err(status) = self.change(|_| Ok(())).await {
            tracing::debug!(%status, "cannot record the settings of this server; retrying");
            sleep(RETRY).await;
        }
    }

    /// The record with this server's start, also before that is written.
    fn with_start(&self, stored: Option<&KeyValue>) -> anyhow::Result<Record> {
        let mut record = read(&self.store, stored)?;
        record.start(self.store.member_id(), &self.start, &members(&self.store));
        Ok(record)
    }

    fn current(&self) -> anyhow::Result<Record> {
        self.with_start(self.store.get(KEY).as_ref())
    }

    async fn change(&self, edit: impl Fn(&mut Record) -> Result<(), Status>) -> Result<Record, Status> {
        let changed = crate::stored_settings::change(&self.store, KEY, |stored| {
            let mut record = self.with_start(stored).map_err(Status::internal)?;
            edit(&mut record).map(|()| record)
        });
        changed.await
    }

    /// The cluster's present values, and the flags with which a leader acts on them.
    pub(crate) async fn of_term(&self) -> anyhow::Result<(Values, Serve)> {
        catch_up(&self.store).await;
        let values = self.current()?.values;
        let flags = self.flags.with(&values)?;
        Ok((values, flags))
    }

    /// Waits until the cluster has other values than these.
    pub(crate) async fn changed(&self, values: &Values) {
        loop {
            let watcher = self.store.watch(KEY, self.store.revision());
            if self.current().is_ok_and(|record| record.values != *values) {
                return;
            }
            if let Ok(mut watcher) = watcher
                && watcher.next().await.is_ok()
            {
                continue;
            }
            sleep(RETRY).await;
        }
    }
}
