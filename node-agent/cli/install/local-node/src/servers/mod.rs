//! The servers of the cluster. Their API lists them for administrators, and each of them answers for all.

pub mod member;
pub mod peer_address;

use crate::api::{self, Api};
use crate::record::Record;
use anyhow::{Context, Result, anyhow, bail};
use serde::Deserialize;
use serde_json::Value;
use skep_client::Config;
use skep_client::servers::FILE;
use skep_configuration::Paths;
use std::net::{IpAddr, SocketAddr, TcpStream, ToSocketAddrs};
use std::time::Duration;

/// The path of the API.
pub const PATH: &str = "/skep/v1/servers";

/// The problem of a machine whose server the others have removed.
pub const REMOVED: &str = "\
    this machine's server was removed from its cluster: run `skep reset`, and then, to make it a server again, the command that \
    `skep token create --server --print-join-command` prints on another server";

/// How a server continues after the quorum is lost for good.
pub const RECOVERY: &str = "\
    stop skep-server, run `skep-server recover`, and start it again as the only server; writes that it has not received are lost";

/// A server of the cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Server {
    /// Its ID as a member.
    pub id: String,
    /// Address for other servers.
    address: String,
    /// URL for clients.
    pub api: String,
    version: String,
    leader: bool,
    /// Whether it has all data, and counts for the quorum.
    pub voter: bool,
    /// Whether it answers.
    pub answering: bool,
}

impl Server {
    /// Its address without the port.
    fn host(&self) -> String {
        let text = if self.api.is_empty() { &self.address } else { &self.api };
        let text = text.trim_start_matches("https://");
        text.parse::<SocketAddr>().map_or_else(|_| text.to_owned(), |at| at.ip().to_string())
    }

    fn state(&self) -> &'static str {
        match self {
            Server { answering: false, .. } => "unreachable",
            Server { voter: false, .. } => "joining",
            Server { leader: true, .. } => "leader",
            _ => "follower",
        }
    }
}

/// Asks the servers one after the other, this machine's own first. Returns the list of the first that answers, and a client for it.
pub fn list(paths: &Paths, record: &Record) -> Result<(Api, Vec<Server>)> {
    let own = api::own_server(paths)?;
    let others = known(paths).into_iter().map(|at| format!("https://{at}")).chain(record.joined.clone());
    let mut urls: Vec<String> = others.filter(|url| *url != own.server).collect();
    urls.sort_unstable();
    urls.dedup();
    // While it joins, the own one accepts connections, but does not answer.
    let position = if paths.joining().exists() { urls.len() } else { 0 };
    urls.insert(position, own.server.clone());
    let mut reason = None;
    for url in &urls {
        match client(&own, url).and_then(|api| Ok((read(&api)?, api))) {
            Ok((servers, api)) => return Ok((api, servers)),
            Err(error) => reason = reason.or(Some(error)),
        }
    }
    Err(reason.unwrap_or_else(|| anyhow!("the cluster has no servers")))
}

/// A client for one of the servers, with the credentials of `own`.
pub fn client(own: &Config, url: &str) -> Result<Api> {
    // Where nothing answers, this fails sooner than a request.
    reach(url.trim_start_matches("https://"))?;
    if own.server == url {
        return Api::new(own);
    }
    Api::new(&own.at(url))
}

/// The list of one of the servers.
pub fn read(api: &Api) -> Result<Vec<Server>> {
    let answer = api.get(PATH).context("the servers of the cluster cannot be listed")?;
    serde_json::from_value(answer["servers"].clone()).context("the list of the cluster's servers is invalid")
}

/// The API servers that the node agent knew last.
pub fn known(paths: &Paths) -> Vec<SocketAddr> {
    let text = std::fs::read(paths.node().agent_data.join(FILE)).unwrap_or_default();
    let file: Value = serde_json::from_slice(&text).unwrap_or_default();
    serde_json::from_value(file["servers"].clone()).unwrap_or_default()
}

/// Connects to the server and returns this machine's address on the connection.
pub fn reach(address: &str) -> Result<IpAddr> {
    let resolved = address.to_socket_addrs().map_err(|error| {
        anyhow!(
            "the name in {address} cannot be resolved ({error}): check it, or give the server's IP address"
        )
    })?;
    let mut last = None;
    for at in resolved {
        match TcpStream::connect_timeout(&at, Duration::from_secs(5)) {
            Ok(stream) => return Ok(stream.local_addr()?.ip()),
            Err(error) => last = Some(error),
        }
    }
    let error = last.with_context(|| format!("{address} has no address"))?;
    match error.kind() {
        std::io::ErrorKind::ConnectionRefused => {
            bail!(
                "nothing listens at {address}: check the address, and on that machine `systemctl status skep-server`"
            )
        }
        _ => bail!(
            "{address} cannot be reached ({error}): check the address, the network, and firewalls for its port"
        ),
    }
}

/// Whether one of the API servers that this machine's node knows answers.
pub fn any_answers(paths: &Paths) -> bool {
    let Ok(own) = Config::from_file(&paths.node().credentials.join("kubeconfig")) else { return false };
    let others = known(paths).into_iter().map(|at| format!("https://{at}"));
    let mut urls = std::iter::once(own.server.clone()).chain(others);
    urls.any(|url| client(&own, &url).is_ok_and(|api| api.get("/version").is_ok()))
}

/// The servers in a table of at most 80 columns; nothing for a single one.
pub fn table(servers: &[Server]) -> String {
    if servers.len() < 2 {
        return String::new();
    }
    let header = ["SERVER", "STATE", "ID", "VERSION"].map(str::to_owned).to_vec();
    let row = |one: &Server| vec![one.host(), one.state().to_owned(), one.id.clone(), one.version.clone()];
    skep_base::text::table(&std::iter::once(header).chain(servers.iter().map(row)).collect::<Vec<_>>(), 2)
}

/// The command to remove a server whose machine is gone, on the machine of another one.
pub fn removal(id: &str) -> String {
    format!("`kubectl delete --raw {PATH}/{id}`")
}

/// Servers that do not answer, and whether the cluster survives the loss of one more.
pub fn problems(servers: &[Server]) -> Vec<String> {
    let voters = servers.iter().filter(|server| server.voter).count();
    let answering = servers.iter().filter(|server| server.voter && server.answering).count();
    let quorum = voters / 2 + 1;
    let lost = servers.iter().filter(|server| !server.answering);
    let mut problems: Vec<String> = lost
        .map(|server| {
            let text = format!("the server {} does not answer: run `skep status` there", server.host());
            if answering < quorum {
                // Nor can members be removed.
                return text;
            }
            format!(
                "{text}, or, if the machine is gone for good, remove the server with {}",
                removal(&server.id)
            )
        })
        .collect();
    if voters < 2 {
        return problems;
    }
    if answering < quorum {
        problems.push(format!(
            "only {answering} of {voters} servers answer, but changes need {quorum}: start the others, with the addresses that they had. \
             If they are gone for good, then on one remaining server, {RECOVERY}"
        ));
    } else if answering == voters && answering == quorum {
        problems.push(format!(
            "the cluster has {voters} servers and does not survive the loss of one: add another one with the command that \
             `skep token create --server --print-join-command` prints"
        ));
    } else if answering == quorum {
        problems.push(format!(
            "{answering} of {voters} servers answer: the cluster does not survive the loss of one more"
        ));
    }
    problems
}

#[cfg(test)]
mod tests;
