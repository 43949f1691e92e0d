//! One of several servers whose data is damaged gets it from the others again.
//!
//! It must not go on as the same member, since it has forgotten its votes and the writes that it has confirmed. So the others remove that
//! member, which only a quorum of them can do, and the server joins as a new one.

use super::join::{AGENT, JSON, JoinError, PendingJoin, refused};
use super::{PATH, Server, Servers};
use http::Method;
use jiff::Timestamp;
use skep_client::{Config, Credentials, HttpClient};
use skep_pki::{Pki, files};
use skep_store::DataDir;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The file with the other servers, in the form of a [`PendingJoin`].
const FILE: &str = "other-servers.json";
/// Interval between updates of that file.
const PERIOD: Duration = Duration::from_secs(2);
/// Pause before a server is asked again.
const RETRY: Duration = Duration::from_millis(250);
/// Time limit for the requests to one server.
const LIMIT: Duration = Duration::from_secs(10);

impl Servers {
    /// Keeps the addresses of the other servers in a file, for [`prepare`].
    pub async fn record_others(self: Arc<Self>, data_dir: PathBuf) {
        let (path, mut written) = (data_dir.join(FILE), None);
        loop {
            let own = super::id_text(self.store.member_id());
            let others = self.list().into_iter().filter(|server| server.id != own && !server.api.is_empty());
            let known = PendingJoin {
                servers: others.map(|server| server.api).collect(),
                settings: self.settings.clone(),
            };
            if written.as_ref() != Some(&known) {
                let (path, text) = (path.clone(), serde_json::json!(known).to_string());
                let write = move || files::write_file(&path, text.as_bytes(), 0o600);
                // On a full disk, the next round tries again.
                written = matches!(tokio::task::spawn_blocking(write).await, Ok(Ok(()))).then_some(known);
            }
            tokio::time::sleep(PERIOD).await;
        }
    }
}

/// Has the other servers remove this one, whose store is damaged and was reached at `address`, and prepares it to join again. Returns
/// whether it knows any other server. This can be repeated after an interruption. The others get `patience` to elect a leader.
///
/// # Errors
/// If the others do not answer, have no quorum, or do not know this server. Its data is unchanged then.
pub async fn prepare(data_dir: &Path, address: SocketAddr, patience: Duration) -> Result<bool, JoinError> {
    let known =
        files::read(&data_dir.join(FILE))?.and_then(|text| serde_json::from_str::<PendingJoin>(&text).ok());
    let Some(known) = known else { return Ok(false) };
    let (began, mut failure) = (Instant::now(), None);
    for (attempt, server) in known.servers.iter().cycle().enumerate() {
        if attempt >= known.servers.len() {
            if began.elapsed() > patience {
                break;
            }
            tokio::time::sleep(RETRY).await;
        }
        let late = |why: tokio::time::error::Elapsed| JoinError::Unreachable(server.clone(), why.to_string());
        match tokio::time::timeout(LIMIT, leave(server, &known, data_dir, address))
            .await
            .map_err(late)
            .flatten()
        {
            Ok(()) => {
                let aside = DataDir::set_aside(&data_dir.join("store"))?;
                tracing::warn!(moved_to = %aside.display(), "this server gets the data from the others again: check its disk");
                return Ok(true);
            }
            Err(error) => failure = Some(error),
        }
    }
    failure.map_or(Ok(false), Err)
}

/// Asks a server to remove the member at `address`.
async fn leave(
    server: &str,
    known: &PendingJoin,
    data_dir: &Path,
    address: SocketAddr,
) -> Result<(), JoinError> {
    let pki = Pki::open(&data_dir.join("pki"))?;
    let credentials = Credentials::from(pki.superuser(Timestamp::now())?);
    let client = HttpClient::new(&Config::new(server, pki.ca_pem(), credentials), AGENT)?;
    let mut list =
        client.json(Method::GET, PATH, JSON, None).await.map_err(|status| refused(server, status))?;
    let all: Vec<Server> =
        serde_json::from_value(list["servers"].take()).map_err(|_| JoinError::Answer(server.to_owned()))?;
    // Only a leader with a quorum knows for certain who is a member.
    let answering = all.iter().filter(|one| one.voter && one.answering).count();
    if answering * 2 <= all.iter().filter(|one| one.voter).count() || !all.iter().any(|one| one.leader) {
        return Err(JoinError::NoQuorum);
    }
    let own = all.iter().find(|one| one.address.parse() == Ok(address));
    if own.is_none() && PendingJoin::read(data_dir)?.is_none() {
        return Err(JoinError::NoMember(address));
    }
    known.write(data_dir)?;
    if let Some(own) = own {
        let removed = client.json(Method::DELETE, &format!("{PATH}/{}", own.id), JSON, None).await;
        removed.map_err(|status| refused(server, status))?;
    }
    Ok(())
}
