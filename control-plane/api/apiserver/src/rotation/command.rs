//! The commands that rotate keys. They keep no state: each pass reads from the cluster how far it has come, so that a command which was
//! interrupted continues when it is run again, on any server.

use super::handler::NextStep;
use super::{PATH, Progress, holders};
use crate::administrators::{self, LocalServer};
use http::Method;
use serde_json::{Value, json};
use skep_client::HttpClient;
use skep_client::node_keys::{Request, Task};
use skep_object::{Reason, Status};
use skep_pki::{Pki, Stage, Subject, administrator_group};
use std::time::Duration;

/// Delay between two passes.
const PAUSE: Duration = Duration::from_millis(250);
/// Delay between two passes that read all Nodes.
const NODES_PAUSE: Duration = Duration::from_secs(1);
/// Number of names in a message.
const NAMES: usize = 10;

/// A command that rotates keys.
pub struct Command<'a> {
    /// The server on this machine.
    pub server: LocalServer,
    /// How long the old key is still accepted after all nodes have changed to the new one.
    pub grace: Duration,
    /// Nodes for which the command does not wait.
    pub skipped_nodes: Vec<String>,
    /// Shows a line of progress.
    pub say: &'a (dyn Fn(&str) + Sync),
}

/// Why a pass does not complete its work.
enum Delay {
    /// It waits for this.
    For(String),
    /// A request has failed.
    Failed(Status),
}

impl From<Status> for Delay {
    fn from(status: Status) -> Self {
        Delay::Failed(status)
    }
}

/// Succeeds if there are no `names`.
fn none_of(what: &str, names: &[String], remedy: &str) -> Result<(), Delay> {
    if names.is_empty() {
        return Ok(());
    }
    let shown = names.iter().take(NAMES).map(String::as_str).collect::<Vec<_>>().join(", ");
    let more = names.len().checked_sub(NAMES + 1).map(|more| format!(" and {} more", more + 1));
    Err(Delay::For(format!("{what} {shown}{}: {remedy}", more.unwrap_or_default())))
}

async fn ask(client: &HttpClient, method: Method, body: Option<&Value>) -> Result<Progress, Status> {
    let answer =
        client.json(method, PATH, "application/json", body).await.map_err(|status| match status.code {
            404 => {
                Status::bad_request("the server cannot rotate keys: restart it, so that it runs this release")
            }
            _ => status,
        })?;
    serde_json::from_value(answer).map_err(Status::internal)
}

impl Command<'_> {
    /// Repeats a pass until it succeeds, and says what it waits for. Only 400 ends it: servers may restart meanwhile.
    async fn until<T>(
        &self,
        pause: Duration,
        pass: impl AsyncFn(&Pki, &HttpClient) -> Result<T, Delay>,
    ) -> Result<T, Status> {
        let (mut said, mut is_first) = (String::new(), true);
        loop {
            let (pki, client) = self.server.connect()?;
            let why = match pass(&pki, &client).await {
                Ok(done) => return Ok(done),
                Err(Delay::Failed(status)) if status.code == 400 => return Err(status),
                Err(Delay::Failed(status)) => format!("  trying again: {}", status.message),
                Err(Delay::For(what)) => format!("  waiting for {what}"),
            };
            // Most waits end with the second pass.
            if !std::mem::take(&mut is_first) && why != said {
                (self.say)(&why);
                said = why;
            }
            tokio::time::sleep(pause).await;
        }
    }

    /// Waits until all servers have taken the last step.
    async fn servers(&self) -> Result<Progress, Status> {
        self.until(PAUSE, async |_, client| {
            let progress = ask(client, Method::GET, None).await?;
            let remedy = "every server must run this release; remove a server that will not return with `kubectl delete --raw /skep/v1/servers/ID`";
            none_of("the servers", &progress.behind, remedy).map(|()| progress)
        })
        .await
    }

    /// Takes the step after `version`, unless it has been taken.
    async fn advance(&self, subject: Subject, version: u64) -> Result<(), Status> {
        self.until(PAUSE, async |_, client| {
            if ask(client, Method::GET, None).await?.version == version {
                ask(client, Method::POST, Some(&json!(NextStep { subject, version }))).await?;
            }
            Ok(())
        })
        .await
    }

    /// Waits until the agents of all nodes have done a task.
    async fn nodes(&self, version: u64, task: Task) -> Result<(), Status> {
        let request = Request { version, task };
        self.until(NODES_PAUSE, async |_, client| {
            let mut open = holders::ask_nodes(client, Some(&request)).await?;
            open.retain(|node| !self.skipped_nodes.contains(node));
            let remedy = "this takes up to a minute; then see the logs of their agents, which must run this release, or leave a node out with \
                          --skip-node";
            none_of("the nodes", &open, remedy)
        })
        .await
    }

    /// What the agents have to do at a stage.
    fn task(&self, subject: Subject, stage: Stage) -> Result<Option<Task>, Status> {
        let (pki, _) = self.server.connect()?;
        let change = pki.rotated().cluster_ca_change().map(|pems| pems.map(str::to_owned));
        Ok(match (subject, stage, change) {
            (Subject::TokenKey, Stage::Signing, _) => Some(Task::RenewTokens),
            (Subject::Ca, Stage::Signing, Some([ca, cross, _])) => Some(Task::Adopt { ca, cross }),
            (Subject::Ca, Stage::Retired, Some([.., ca])) => Some(Task::Distrust { ca }),
            _ => None,
        })
    }

    /// Replaces what the old key has signed, as far as the cluster holds it.
    async fn renew(&self, subject: Subject, stage: Stage, version: u64) -> Result<(), Status> {
        if subject == Subject::TokenKey && stage == Stage::Signing {
            self.until(NODES_PAUSE, async |pki, client| {
                let open = holders::renew_secrets(pki, client).await?;
                none_of("the Secrets", &open, "delete the objects that cannot be changed")
            })
            .await?;
        }
        match self.task(subject, stage)? {
            Some(task) => self.nodes(version, task).await,
            None => Ok(()),
        }
    }

    /// See [`Progress::has_key_files`].
    ///
    /// # Errors
    /// If the files of the server cannot be read.
    pub async fn has_key_files(&self) -> Result<Option<bool>, Status> {
        self.until(PAUSE, async |_, client| Ok(ask(client, Method::GET, None).await?.has_key_files)).await
    }

    /// Rotates the CAs or the key of tokens, or continues that. When it returns, the old ones are refused.
    ///
    /// # Errors
    /// If the files of the server cannot be read, or a rotation of the other subject is not finished.
    pub async fn rotate(&self, subject: Subject) -> Result<(), Status> {
        let what = if subject == Subject::Ca { "CAs" } else { "key" };
        let mut has_begun = false;
        loop {
            let Progress { version, step, .. } = self.servers().await?;
            let stage = match step {
                Some(step) if step.subject != subject => {
                    return Err(Status::new(Reason::Conflict, super::unfinished(step.subject)));
                }
                // Another command has finished it.
                None if has_begun => return Ok(()),
                step => step.map(|step| step.stage),
            };
            has_begun = true;
            match stage {
                None => {
                    let deleted =
                        self.until(PAUSE, async |_, client| Ok(holders::delete_server_tokens(client).await?));
                    for id in deleted.await? {
                        (self.say)(&format!(
                            "Deleted the token {id}, with which a machine could get the new {what}"
                        ));
                    }
                    (self.say)(&format!("Step 1 of 4: the servers get the new {what}"));
                }
                Some(Stage::Announced) => {
                    (self.say)(&format!("Step 2 of 4: the servers sign with the new {what}"))
                }
                Some(stage @ Stage::Signing) => {
                    (self.say)(&format!("Step 3 of 4: the nodes change to the new {what}"));
                    self.renew(subject, stage, version).await?;
                    if !self.grace.is_zero() {
                        (self.say)(&format!(
                            "  waiting {} s for other clients (--grace-period)",
                            self.grace.as_secs()
                        ));
                        tokio::time::sleep(self.grace).await;
                        // Nodes may have joined.
                        self.renew(subject, stage, version).await?;
                    }
                }
                Some(stage @ Stage::Retired) => {
                    (self.say)(&format!(
                        "Step 4 of 4: the servers refuse the old {what}, and the nodes follow"
                    ));
                    self.renew(subject, stage, version).await?;
                    self.until(PAUSE, async |_, client| Ok(holders::ask_nodes(client, None).await?)).await?;
                    return self.advance(subject, version).await;
                }
            }
            self.advance(subject, version).await?;
        }
    }

    /// Revokes the administrator's kubeconfigs of all servers, and waits until the one on this machine is new.
    ///
    /// # Errors
    /// If the files of the server cannot be read.
    pub async fn revoke_administrators(&self) -> Result<(), Status> {
        let group = self.until(PAUSE, async |_, client| Ok(administrators::revoke(client).await?)).await?;
        let file = self.server.kubeconfig();
        self.until(PAUSE, async |_, _| match administrator_group(&file) {
            Some(found) if found == group => Ok(()),
            _ => Err(Delay::For(format!("the server to write {}: see its log", file.display()))),
        })
        .await
    }
}
