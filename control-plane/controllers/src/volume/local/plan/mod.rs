//! What a node is asked to do for its local volumes, and what follows from its work; pure functions.
//!
//! A request is an entry in an annotation of the Node. The node removes the entry when it has done the work, or writes an error
//! into it.

mod existing;

use super::model::{Claim, Node, Volume, is_purged, lack_of_space, path_in};
use existing::{first_to_make_room, upkeep};
use jiff::{SignedDuration, Timestamp};
use serde_json::Value;
use skep_object::local_moves::is_under_way;
use skep_object::local_volumes::{Request, Requests, is_volume_name};
use skep_views::{FromTree, VolumeDetails};
use std::collections::BTreeMap;

/// Seconds until a problem is reported again, and a node tries again to delete a volume.
pub(super) const RETRY_SECONDS: u32 = 300;
/// Maximum number of requests to a node at once, because the size of annotations is limited.
const MAX_REQUESTS: usize = 250;

/// What is known of a node's work beyond the objects of the API. After a restart it is empty, and requests are sent again; that does
/// no harm, since the node does nothing twice.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Progress {
    /// The UID of the node.
    node: String,
    /// Requests that were sent and whose result is awaited.
    pub(super) sent: Requests,
    /// When the problem of a volume was last reported.
    pub(super) reported: BTreeMap<String, Timestamp>,
}

impl Progress {
    /// What is known of this node. That is nothing if it was registered anew: then its annotations lack requests that it has never
    /// seen.
    pub(super) fn of(self, node: &Node) -> Self {
        if self.node == node.uid { self } else { Progress { node: node.uid.clone(), ..Progress::default() } }
    }
}

/// A change of objects other than the Node.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Action {
    /// Create this PersistentVolume.
    Create(Value),
    /// Replace a PersistentVolume by this one.
    Update(Value),
    /// Delete this PersistentVolume, whose data is gone.
    Delete(Value),
    /// Begin to delete this PersistentVolume and its data, unless it has changed.
    Purge(Value),
    /// Write this capacity into the status of a claim.
    ShowCapacity(Value, Value),
    /// Record why this claim does not grow.
    ReportGrowth(Value, String),
    /// Let the scheduler select another node for this claim.
    Reschedule(Value),
    /// Record why this claim gets no volume.
    ReportClaim(Value, String),
    /// Record why this PersistentVolume cannot be deleted.
    ReportVolume(Value, String),
}

/// The next steps for a node's volumes.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Plan {
    /// All requests to the node.
    pub(super) requests: Requests,
    /// What follows once the node has these requests.
    pub(super) actions: Vec<Action>,
    pub(super) progress: Progress,
}

/// Why a volume is dealt with.
enum Need<'a> {
    /// A claim waits for it.
    Create(&'a Claim),
    /// It exists and is in use, or its data is kept.
    Keep(&'a Volume),
    /// It is between two nodes, so only the move may touch it.
    Moving,
    /// It is being deleted.
    Remove(&'a Value),
    /// There were requests for it, but nobody needs it any more.
    Discard,
}

fn needs<'a>(
    node: &Node,
    claims: &'a [Claim],
    volumes: &'a [Volume],
    progress: &Progress,
) -> BTreeMap<String, Need<'a>> {
    let need = |volume: &'a Volume| match &volume.tree {
        tree if is_under_way(tree) => Need::Moving,
        tree if is_purged(tree) => Need::Remove(tree),
        _ => Need::Keep(volume),
    };
    let mut needs: BTreeMap<String, Need<'a>> = volumes
        .iter()
        .map(|volume| (VolumeDetails::from_tree(&volume.tree).metadata.name.to_string(), need(volume)))
        .collect();
    for claim in claims {
        needs.entry(claim.volume_name()).or_insert(Need::Create(claim));
    }
    for name in node.requests.keys().chain(progress.sent.keys()) {
        needs.entry(name.clone()).or_insert(Need::Discard);
    }
    needs
}

/// The volumes that [`plan`] would have discarded. Look for their PersistentVolumes first: one that the informer has not seen yet may
/// be in use.
pub(super) fn discarded(
    node: &Node,
    claims: &[Claim],
    volumes: &[Volume],
    progress: &Progress,
) -> Vec<String> {
    let needs = needs(node, claims, volumes, progress).into_iter();
    let discarded = needs.filter(|(name, need)| matches!(need, Need::Discard) && is_volume_name(name));
    discarded.map(|(name, _)| name).collect()
}

/// Computes the next steps. `claims` wait for volumes on this node, and `volumes` are its PersistentVolumes.
pub(super) fn plan(
    node: &Node,
    claims: &[Claim],
    volumes: &[Volume],
    progress: &Progress,
    now: Timestamp,
) -> Plan {
    let needs = needs(node, claims, volumes, progress);
    let plan = Plan { requests: node.requests.clone(), actions: Vec::new(), progress: progress.clone() };
    let mut planner = Planner { node, now, plan, makes_room: first_to_make_room(node, volumes) };
    for (name, need) in &needs {
        match need {
            Need::Create(claim) => planner.create(name, claim),
            Need::Keep(volume) => planner.keep(name, volume),
            Need::Remove(volume) => planner.remove(name, volume),
            Need::Moving => planner.withdraw(name),
            Need::Discard => planner.discard(name),
        }
    }
    let mut plan = planner.plan;
    plan.progress.reported.retain(|name, _| needs.contains_key(name));
    plan
}

/// What follows for the claims and volumes of a node that does not exist, or for claims without a node if `node` is empty.
pub(super) fn without_node(node: &str, claims: &[Claim], volumes: &[Volume], now: Timestamp) -> Vec<Action> {
    let mut actions = Vec::new();
    for claim in claims {
        match claim.problem() {
            Some(why) => actions.push(Action::ReportClaim(claim.tree.clone(), why)),
            None if node.is_empty() => {}
            None => {
                let why = format!("node {node} does not exist any more: the scheduler selects another one");
                actions.extend(reschedule(claim, why));
            }
        }
    }
    actions.extend(volumes.iter().filter_map(|Volume { tree, .. }| match is_purged(tree) {
        true => Some(Action::Delete(tree.clone())),
        false => upkeep(tree, None, now),
    }));
    actions
}

/// Whether the data of a volume lies outside of its node's present directory.
fn is_outside(node: &Node, volume: &Value) -> bool {
    let volume = VolumeDetails::from_tree(volume);
    node.directory
        .as_ref()
        .is_some_and(|directory| *volume.local_path() != *path_in(directory, &volume.metadata.name))
}

fn reschedule(claim: &Claim, why: String) -> [Action; 2] {
    [Action::ReportClaim(claim.tree.clone(), why), Action::Reschedule(claim.tree.clone())]
}

struct Planner<'a> {
    node: &'a Node,
    now: Timestamp,
    plan: Plan,
    /// The volume that is deleted early.
    makes_room: Option<&'a str>,
}

impl Planner<'_> {
    /// Sends a request, unless there are too many. Then it follows after the node has answered others.
    fn send(&mut self, name: &str, request: Request) {
        if self.plan.requests.len() >= MAX_REQUESTS && !self.plan.requests.contains_key(name) {
            return;
        }
        self.plan.requests.insert(name.to_owned(), request.clone());
        self.plan.progress.sent.insert(name.to_owned(), request);
    }

    fn withdraw(&mut self, name: &str) {
        self.plan.requests.remove(name);
        self.plan.progress.sent.remove(name);
    }

    /// Whether the node has removed a request of this kind, so that its work is done.
    fn is_done(&self, name: &str, request: &Request) -> bool {
        !self.plan.requests.contains_key(name) && self.plan.progress.sent.get(name) == Some(request)
    }

    /// Whether a problem must be reported now; notes the time.
    fn must_report(&mut self, name: &str) -> bool {
        let (now, reported) = (self.now, &mut self.plan.progress.reported);
        let interval = SignedDuration::from_secs(i64::from(RETRY_SECONDS));
        let due = reported.get(name).is_none_or(|at| now.duration_since(*at) >= interval);
        if due {
            reported.insert(name.to_owned(), now);
        }
        due
    }

    fn no_directory(&self) -> String {
        format!(
            "node {} offers no directory for local volumes: set --local-volumes-dir of its skep-agent, whose log has the reason if it \
             is set",
            self.node.name
        )
    }

    fn create(&mut self, name: &str, claim: &Claim) {
        if let Some(why) = claim.problem() {
            if self.must_report(name) {
                self.plan.actions.push(Action::ReportClaim(claim.tree.clone(), why));
            }
            return;
        }
        self.plan.progress.reported.remove(name);
        let removing = self.plan.progress.sent.get(name) == Some(&Request::Remove);
        let (node, terms) = (self.node, claim.terms());
        let create = Request::Create(terms.clone());
        let problem = match (&node.directory, node.requests.get(name)) {
            (None, _) => Some(self.no_directory()),
            (Some(directory), None) if self.is_done(name, &create) => {
                // Forgotten first: from now on, only the PersistentVolume says that the directory is needed.
                self.plan.progress.sent.remove(name);
                self.plan.actions.push(Action::Create(claim.volume(node, directory)));
                return;
            }
            (Some(_), Some(Request::Create(_))) => {
                self.plan.progress.sent.insert(name.to_owned(), create);
                return;
            }
            (Some(_), Some(Request::Failed(why))) if !removing => {
                Some(format!("node {} cannot make the volume: {why}", node.name))
            }
            (Some(directory), _) => lack_of_space(&node.name, directory, &terms, 0),
        };
        let Some(why) = problem else { return self.send(name, create) };
        // A removal goes on, since it is for an earlier attempt.
        if self.plan.requests.get(name) != Some(&Request::Remove) {
            self.withdraw(name);
        }
        self.plan.actions.extend(reschedule(claim, why));
    }

    fn remove(&mut self, name: &str, volume: &Value) {
        let path = VolumeDetails::from_tree(volume).local_path().to_owned();
        if is_outside(self.node, volume) {
            // The node would look for it in its present directory, and not find it.
            self.withdraw(name);
            if self.must_report(name) {
                let why = format!(
                    "the data is at {path} on node {}, outside of its present --local-volumes-dir: delete it there, then delete the \
                     finalizers of this PersistentVolume",
                    self.node.name
                );
                self.plan.actions.push(Action::ReportVolume(volume.clone(), why));
            }
            return;
        }
        if self.is_done(name, &Request::Remove) {
            // The request is remembered until the PersistentVolume is gone, so that a failed deletion is repeated.
            return self.plan.actions.push(Action::Delete(volume.clone()));
        }
        let node = self.node;
        let problem = match (&node.directory, node.requests.get(name)) {
            (_, Some(Request::Failed(why)))
                if !matches!(self.plan.progress.sent.get(name), Some(Request::Change(_))) =>
            {
                Some(format!("node {} cannot delete the volume: {why}", node.name))
            }
            (None, _) => Some(self.no_directory()),
            _ => None,
        };
        match problem {
            None => self.send(name, Request::Remove),
            Some(why) if self.must_report(name) => {
                self.plan.actions.push(Action::ReportVolume(volume.clone(), why));
                self.send(name, Request::Remove);
            }
            Some(_) => {}
        }
    }

    fn discard(&mut self, name: &str) {
        let node = self.node;
        match node.requests.get(name) {
            _ if !is_volume_name(name) => self.withdraw(name),
            None if matches!(self.plan.progress.sent.get(name), Some(Request::Create(_))) => {
                self.send(name, Request::Remove);
            }
            None => {
                self.plan.progress.sent.remove(name);
            }
            // Only a volume that has had a PersistentVolume gets this request, and its data may be retained.
            Some(Request::Change(_)) => self.withdraw(name),
            Some(Request::Failed(_)) if self.plan.progress.sent.get(name) != Some(&Request::Remove) => {
                self.withdraw(name)
            }
            Some(Request::Failed(_)) if !self.must_report(name) => {}
            Some(_) => self.send(name, Request::Remove),
        }
    }
}

#[cfg(test)]
mod tests;
