//! Removes this machine's server from its cluster, before the reset ends it: until then it counts for the quorum of the others.

use anyhow::{Result, bail};
use skep_configuration::{Paths, files};
use skep_local_node::api::{self, Api};
use skep_local_node::record::Record;
use skep_local_node::servers::{self, Server, member};
use skep_local_node::{programs, terminal, units};

/// What there is of the cluster without this machine's server.
pub(super) enum Rest {
    /// Nothing: it is the only server.
    Nothing,
    /// Other servers, and an administrator's client for one of them, if one answers.
    Servers(Option<Api>),
}

/// Removes the server from its cluster, if that has others. With `force`, failures become warnings.
///
/// # Errors
/// When the others would lose their quorum, or none of them answers.
pub(super) fn leave(paths: &Paths, record: &Record, force: bool) -> Result<Rest> {
    let own = member::id(paths, record);
    let has_others = own.is_none() || member::is_replicated(paths);
    let (id, failure) = match own.map_or_else(|| listed_id(paths, record), |id| Ok(Some(id))) {
        Ok(Some(id)) => match remove(paths, record, &id, force) {
            Ok(rest) => return Ok(rest),
            Err(_) if !has_others => return Ok(Rest::Nothing),
            Err(_) if member::was_removed(paths) => return Ok(Rest::Servers(None)),
            Err(error) => (id, error),
        },
        // Its data is gone, and only the others know its ID.
        Err(error) if record.complete && !record.is_founder() => ("ID".to_owned(), error),
        // Its first start has not come that far.
        _ => return Ok(if record.is_founder() { Rest::Nothing } else { Rest::Servers(None) }),
    };
    let afterwards = format!(
        "If more than half of all servers still run, remove this one on another server's machine with {}. Otherwise the others have no \
         quorum: on one of them, {}",
        servers::removal(&id),
        servers::RECOVERY
    );
    if !force {
        bail!(
            "this server cannot be removed from its cluster: {failure:#}; nothing was removed. Start the servers that are stopped, and \
             try again.\n`skep reset --force` resets this machine nevertheless, and leaves a step to do afterwards. {afterwards}"
        );
    }
    let warning = format!("this server still belongs to its cluster ({failure:#}). {afterwards}");
    terminal::report("warning", &warning);
    Ok(Rest::Servers(None))
}

/// The ID under which the other servers list that of this machine, whose own data is gone; none if they do not.
fn listed_id(paths: &Paths, record: &Record) -> Result<Option<String>> {
    let (_, servers) = servers::list(paths, record)?;
    Ok(servers.into_iter().find(|server| server.api == record.server).map(|server| server.id))
}

/// Issues the administrator's kubeconfig. A server writes it when it has joined, but it has the keys before.
fn issue_credentials(paths: &Paths, record: &Record) -> Result<()> {
    let arguments = ["--user", "kubernetes-admin", "--group", "system:masters", "--server", &record.server];
    let kubeconfig = programs::server(paths, "kubeconfig", &arguments, "its keys cannot be used")?;
    files::replace(&paths.server_admin(), &kubeconfig, 0o600)
}

fn remove(paths: &Paths, record: &Record, id: &str, force: bool) -> Result<Rest> {
    if !paths.server_admin().exists() {
        issue_credentials(paths, record)?;
    }
    let (api, servers) = servers::list(paths, record)?;
    let (own, others): (Vec<Server>, Vec<Server>) = servers.into_iter().partition(|server| server.id == id);
    if others.is_empty() {
        return Ok(Rest::Nothing);
    }
    // This machine's own server ends as soon as it is removed.
    let config = api::own_server(paths)?;
    let mut answering = others.iter().filter(|server| server.answering);
    let other = answering.find_map(|server| servers::client(&config, &server.api).ok());
    if paths.joining().exists() && !own.iter().any(|server| server.voter) {
        // It is still joining, and would ask the others to add it again.
        units::stop(&[units::SERVER])?;
    } else if own.is_empty() {
        // An earlier attempt has removed it.
        return Ok(Rest::Servers(other));
    }
    eprintln!("Removing this server from its cluster");
    let forced = if force { "?force=true" } else { "" };
    let removed = other.as_ref().unwrap_or(&api).delete(&format!("{}/{id}{forced}", servers::PATH));
    if let Err(refusal) = removed
        && refusal.code != 404
    {
        // If this server led the others, its answer may be lost.
        let now = other.as_ref().and_then(|api| servers::read(api).ok());
        if now.is_none_or(|now| now.iter().any(|server| server.id == id)) {
            return Err(refusal.into());
        }
    }
    servers::problems(&others).iter().for_each(|problem| terminal::report("warning", problem));
    Ok(Rest::Servers(other))
}
