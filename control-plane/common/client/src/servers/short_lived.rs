//! The API servers for programs that run only for a moment: they find another one if theirs does not answer, but do not move later.

use super::{Document, FILE, FORMAT, SERVICE, addresses, load, save};
use crate::{Client, Collection, Config, ConfigError, HttpClient, ListOptions};
use futures::future::select_ok;
use http::Method;
use std::fs;
use std::path::Path;
use std::time::Duration;

/// Time after which other servers are asked, too.
const HEAD_START: Duration = Duration::from_secs(1);

/// A client for the server of `config` or, if that does not answer, for another one that [`remember`] has found in an earlier run.
///
/// # Errors
/// As [`HttpClient::new`], and if the credential plugin fails. That no server answers is reported by the first request.
pub async fn connect(config: &Config, user_agent: &str, dir: &Path) -> Result<HttpClient, ConfigError> {
    let own = HttpClient::new(config, user_agent)?;
    // A plugin may ask the user something, which has nothing to do with the server.
    own.log_in().await?;
    let known = load(&dir.join(FILE)).unwrap_or_default();
    if known.len() < 2 || !config.verifies_servers() {
        return Ok(own);
    }
    let in_time = tokio::time::timeout(HEAD_START, answers(&own)).await;
    if in_time.is_ok_and(|answers| answers) {
        return Ok(own);
    }
    // It may only be slow.
    let mut clients = vec![own.clone()];
    for server in known {
        clients.push(HttpClient::new(&config.at(format!("https://{server}")), user_agent)?);
    }
    let attempts = clients
        .into_iter()
        .map(|client| Box::pin(async move { if answers(&client).await { Ok(client) } else { Err(()) } }));
    Ok(select_ok(attempts).await.map_or(own, |(client, _)| client))
}

/// Whether a server answers, if only to refuse.
async fn answers(client: &HttpClient) -> bool {
    match client.json(Method::GET, "/version", "", None).await {
        Ok(_) => true,
        Err(status) => !matches!(status.code, 503 | 504),
    }
}

/// Saves the addresses of the API servers in `dir` for [`connect`], if the user may read them.
pub async fn remember(client: &HttpClient, dir: &Path) {
    let (namespace, name) = SERVICE;
    let slices = Collection::of("discovery.k8s.io", "v1", "endpointslices").within(namespace);
    let options = ListOptions::labels(format!("kubernetes.io/service-name={name}"));
    let Ok(list) = client.list(&slices, &options).await else { return };
    let (file, servers) = (dir.join(FILE), addresses(&list.items));
    if servers.is_empty() || load(&file).is_ok_and(|known| known == servers) {
        return;
    }
    let saved = fs::create_dir_all(dir).and_then(|()| save(&file, &Document { format: FORMAT, servers }));
    if let Err(error) = saved {
        tracing::debug!(file = %file.display(), %error, "cannot write the list of API servers");
    }
}
