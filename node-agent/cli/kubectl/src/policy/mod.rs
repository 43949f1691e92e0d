//! `kubectl skep policy`: network policies from the connections that the nodes have seen, and what policies would do to those.
//!
//! [`records`] joins the nodes' records, [`services`] adds the other pods of Services, [`selectors`] chooses labels, [`suggest`] writes
//! policies, and [`check`] evaluates them.

mod check;
mod records;
mod selectors;
mod services;
mod suggest;
#[cfg(test)]
mod tests;

use crate::exit::{ExitCodes, INCOMPLETE};
use crate::manifests::{self, Manifests};
use crate::output::{self, printable_line, warning};
use crate::{AT_ONCE, Output, agents, period};
use anyhow::{Result, bail, ensure};
use futures::StreamExt as _;
use records::Records;
use skep_client::{Client as _, Collection, HttpClient, ListOptions, Patch, WriteOptions};
use skep_object::Object;
use skep_policy::{Cluster, Machine};
use std::io::{IsTerminal as _, stdout};
use std::path::PathBuf;
use std::sync::Arc;

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Action {
    /// Print policies that allow what was seen in a namespace.
    ///
    /// Prints one NetworkPolicy for each workload, and changes nothing. Comments say which period they cover and what is missing. Rules
    /// for a whole namespace or for all addresses are commented out, and the command then exits with code 3. Exits with code 1 if a node
    /// does not answer. Requires permission to list nodes and services, and to get nodes/traffic.
    Suggest {
        #[command(flatten)]
        period: Period,
        /// Do not comment out the rules that allow a whole namespace or all addresses.
        #[arg(long)]
        allow_wide_rules: bool,
    },
    /// List the seen connections that policies would refuse.
    ///
    /// Evaluates the policies in the files together with those of the cluster, as after `kubectl apply` and once they are enforced,
    /// and changes nothing. Exits with
    /// code 3 if a connection would be refused, and 1 if a file, a policy or a connection cannot be evaluated. Requires permission to
    /// list nodes, namespaces, services and policies, to get nodes/traffic, and to patch the policies, for a dry run that finds misspelt
    /// fields.
    Check {
        /// File or directory with NetworkPolicies or ClusterNetworkPolicies, or - for standard input; can be repeated.
        #[arg(short, long = "filename", value_name = "PATH", required = true)]
        files: Vec<PathBuf>,
        #[command(flatten)]
        period: Period,
        /// Output format.
        #[arg(short, long, default_value = "table")]
        output: Output,
        #[command(flatten)]
        codes: ExitCodes,
    },
}

#[derive(Debug, clap::Args)]
pub(crate) struct Period {
    /// Use only the connections of this time before now, such as 30m, 12h or 7d. Default: all records, which reach back 45 days at most.
    #[arg(long, value_name = "TIME", value_parser = period::seconds)]
    since: Option<u32>,
}

/// `namespace` is that of the command line or the context.
pub(crate) async fn run(client: &HttpClient, namespace: &str, action: &Action) -> Result<()> {
    match action {
        Action::Suggest { period, allow_wide_rules } => {
            let records = read_records(client, period).await?;
            let Some(suggested) = suggest::policies(&records, namespace, *allow_wide_rules) else {
                warn(&records.notes());
                records.ensure_all_nodes()?;
                bail!(
                    "no pod with its own network has run in the namespace {namespace}; choose another one with -n"
                );
            };
            output::write(&mut stdout(), &suggested.text)?;
            if !stdout().is_terminal() {
                warn(&suggested.notes);
            }
            records.ensure_all_nodes()?;
            let message = "rules that allow more than was seen are commented out, so the policies refuse their connections; \
                           edit these rules, or use --allow-wide-rules";
            if suggested.needs_decision() { Err(crate::exit::finding(message.to_owned())) } else { Ok(()) }
        }
        Action::Check { files, period, output, codes } => {
            let mut found = Manifests::default();
            files.iter().try_for_each(|path| manifests::read(path, &mut found))?;
            let new = check::policies(found.objects, namespace)?;
            let (records, present) =
                (read_records(client, period).await?, read_policies(client, &mut found.unread).await?);
            found.unread.extend(validate(client, &new).await?);
            let mut report = check::Report::of(&records, &present, new);
            report.add_unchecked(found.unread);
            let text = if *output == Output::Json {
                serde_json::to_string_pretty(&report)? + "\n"
            } else {
                report.text()
            };
            output::write(&mut stdout(), &text)?;
            records.ensure_all_nodes()?;
            ensure!(report.unchecked.is_empty(), INCOMPLETE);
            if report.refused.is_empty() {
                return Ok(());
            }
            let message =
                "the policies would refuse connections that were seen; add rules for those that are needed";
            Err(codes.problem(message.to_owned()))
        }
    }
}

/// Lets the API server check policies in dry runs. Returns a note for each that it cannot check.
async fn validate(client: &HttpClient, new: &Cluster) -> Result<Vec<String>> {
    let all = [
        (Collection::network_policies(), &new.policies),
        (Collection::cluster_network_policies(), &new.cluster_policies),
    ];
    let runs = all.iter().flat_map(|(collection, policies)| {
        policies.iter().map(move |policy| dry_run(client, collection, policy))
    });
    let results: Vec<_> = futures::stream::iter(runs).buffered(AT_ONCE).collect().await;
    results.into_iter().filter_map(Result::transpose).collect()
}

async fn dry_run(client: &HttpClient, collection: &Collection, policy: &Object) -> Result<Option<String>> {
    let options = WriteOptions { dry_run: true, field_manager: Some(crate::AGENT.to_owned()), force: true };
    let (meta, mut tree) = (policy.meta(), policy.value());
    // The output of `kubectl get` has these fields, and their values may be outdated or from another cluster.
    for field in ["resourceVersion", "uid", "managedFields"] {
        tree["metadata"].as_object_mut().and_then(|metadata| metadata.remove(field));
    }
    let name = meta.key();
    match client.patch(&collection.item(&meta.namespace, &meta.name), &Patch::Apply(tree), &options).await {
        Ok(_) => Ok(None),
        Err(status) if matches!(status.code, 403 | 404) => {
            Ok(Some(format!("The fields of the policy {name} were not validated: {}.", status.message)))
        }
        Err(status) => {
            bail!("the API server would refuse the policy {name}: {}", printable_line(&status.message))
        }
    }
}

fn warn(notes: &[String]) {
    notes.iter().for_each(|note| eprintln!("{}", warning(note)));
}

async fn read_records(client: &HttpClient, period: &Period) -> Result<Records> {
    let ask = |node: agents::Node| async move {
        let answer = agents::read(client, &node.name, "/skep/flows?seen").await;
        (node.name, answer.map_err(|failure| failure.message))
    };
    let answers =
        futures::stream::iter(agents::nodes(client).await?).map(ask).buffered(AT_ONCE).collect().await;
    let services = client.list(&Collection::core("services"), &ListOptions::default()).await;
    let mut records = Records::new(answers, period.since);
    records.services = services
        .map(|list| list.items.iter().filter_map(|one| services::Service::read(one)).collect())
        .map_err(|status| status.message);
    Ok(records)
}

/// The policies, namespaces and nodes of the cluster. Adds what the user may not read to `unread`.
async fn read_policies(client: &HttpClient, unread: &mut Vec<String>) -> Result<Cluster> {
    let list = async |collection: Collection| match client.list(&collection, &ListOptions::default()).await {
        Ok(list) => Ok(list.items),
        // ClusterNetworkPolicy need not be installed.
        Err(status) if status.code == 404 => Ok(Vec::new()),
        Err(status) => Err(status),
    };
    let needed = |status: skep_object::Status| {
        anyhow::anyhow!("cannot read the present policies, namespaces and nodes: {}", status.message)
    };
    let namespaces = list(Collection::core("namespaces")).await.map_err(needed)?;
    let nodes = list(Collection::core("nodes")).await.map_err(needed)?;
    Ok(Cluster {
        nodes: nodes.iter().map(|node| Arc::new(Machine::read(node))).collect(),
        policies: list(Collection::network_policies()).await.map_err(needed)?,
        // RBAC refuses the list whether or not the kind is installed, and few may read it.
        cluster_policies: match list(Collection::cluster_network_policies()).await {
            Err(status) if status.code == 403 => {
                let path = format!("/apis/{}", Collection::cluster_network_policies().group_version);
                let kinds = client.json(http::Method::GET, &path, "", None).await;
                if !kinds.is_err_and(|status| status.is_not_found()) {
                    unread.push(
                        "You may not list ClusterNetworkPolicies, so those of the cluster are left out."
                            .to_owned(),
                    );
                }
                Vec::new()
            }
            listed => listed.map_err(needed)?,
        },
        namespaces: namespaces
            .iter()
            .map(|one| (one.meta().name.clone(), Arc::new(one.meta().labels.clone())))
            .collect(),
        ..Cluster::default()
    })
}
