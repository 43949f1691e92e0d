//! Moves a cluster of another distribution to Skep: reads it through its API, and writes a snapshot.
//!
//! Objects that are created anew get new UIDs, so their dependents would be collected. A snapshot keeps UIDs, status and managed fields,
//! and passes no webhook. The old cluster gets only GET requests.
//!
//! Objects are read in pages, and each passes a plan, which is pure: it is left out, or adapted to Skep, with findings for the [`Report`].

mod add_ons;
mod balancers;
mod flags;
mod limits;
mod network;
mod plan;
mod policies;
mod report;
mod source;
mod target;
#[cfg(test)]
mod tests;
mod views;

pub use report::{Report, item as list_item};

use anyhow::Result;
use bytes::Bytes;
use plan::Plan;
use skep_client::HttpClient;
use source::Source;
use std::collections::BTreeMap;
use std::path::Path;
use target::Target;

/// A key of the store, and its value.
pub type Record = (Bytes, Bytes);

/// Values by the names of their settings.
type Settings = BTreeMap<&'static str, String>;

/// The choices of the user, and what only the server knows of its settings.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// Whether the old cluster's CNI plugin and load balancer stay.
    pub keep_network: bool,
    /// Says why a server would not start with this value of a setting.
    pub check_setting: fn(&str, &str) -> Result<()>,
    /// The stored form of the cluster's settings.
    pub store_settings: fn(BTreeMap<String, String>) -> Result<Record>,
}

/// Reads a cluster, and writes a snapshot of it to `output` if there is one, unless the report has a problem whose code is not in
/// `accepted`. `progress` gets the resource that is being read, and the number of objects so far.
///
/// # Errors
/// If any kind cannot be read completely, or the file cannot be written. No file is left then.
pub async fn import(
    client: &HttpClient,
    output: Option<&Path>,
    options: Options,
    accepted: &[String],
    progress: impl Fn(&str, usize),
) -> Result<Report> {
    let (source, table) = (Source(client), skep_kinds::table());
    let mut plan = Plan::new(&source.version().await?, options.keep_network);
    let kinds = source.kinds(&table, &mut plan.report).await?;
    let mut target = match output {
        Some(file) => Some(Target::create(file).await?),
        None => None,
    };
    let (mut kinds, mut read) = (std::collections::VecDeque::from(kinds), 0);
    while let Some(kind) = kinds.pop_front() {
        if !plan.reads(&kind) {
            continue;
        }
        let mut pages = source.pages(&kind);
        while let Some(page) = pages.next().await? {
            read += page.len();
            progress(&kind.resource().to_string(), read);
            for object in page {
                let records = plan.take(&kind, object).await?;
                if let Some(target) = &mut target {
                    target.put(records).await?;
                }
            }
        }
        kinds.extend(plan.new_kinds());
    }
    let (last, orphans) = (plan.finish(&options, jiff::Timestamp::now())?, plan.orphans());
    plan.report.accepted = accepted.to_vec();
    if let Some(target) = target.take_if(|_| plan.report.has_problems()) {
        target.discard().await;
    }
    if let Some(mut target) = target {
        progress("writing the snapshot", read);
        // A transaction may not have a key twice.
        target.flush().await?;
        target.put(last).await?;
        target.remove_owners(orphans).await?;
        target.finish().await?;
    }
    Ok(plan.report)
}
