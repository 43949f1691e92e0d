//! Volumes that exist and stay: they grow with their claims, and outlive them for a while.

use super::{Action, Planner, is_outside};
use crate::volume::local::model::{Node, Volume, is_purged, is_released, lack_of_space, with_finalizer};
use crate::volume::local::terms;
use jiff::Timestamp;
use serde_json::Value;
use skep_object::json::text;
use skep_object::local_moves::is_under_way;
use skep_object::local_volumes::{Request, Terms};

/// The released volume that has the least time left, if the node needs room and no other volume is making room already.
pub(super) fn first_to_make_room<'a>(node: &Node, volumes: &'a [Volume]) -> Option<&'a str> {
    node.directory.as_ref().filter(|directory| directory.needs_room)?;
    let name = |volume: &'a Value| text(volume, "/metadata/name");
    let is_stuck = |volume: &'a Value| {
        is_purged(volume) && matches!(node.requests.get(name(volume)), Some(Request::Failed(_)))
    };
    let here = volumes
        .iter()
        .map(|volume| &volume.tree)
        .filter(|volume| !is_outside(node, volume) && !is_stuck(volume) && !is_under_way(volume));
    let order = |volume: &&Value| (!is_purged(volume), terms::kept_until(volume).unwrap_or(Timestamp::MAX));
    here.filter(|volume| is_purged(volume) || is_released(volume)).min_by_key(order).map(name)
}

/// What has to change in a PersistentVolume. `accepted` are new terms that its node has accepted.
pub(super) fn upkeep(volume: &Value, accepted: Option<&Terms>, now: Timestamp) -> Option<Action> {
    let end =
        is_released(volume).then(|| terms::kept_until(volume).unwrap_or_else(|| terms::new_end(volume, now)));
    let mut next = with_finalizer(volume).unwrap_or_else(|| volume.clone());
    // Without the finalizer, the data would stay.
    if next == *volume && end.is_some_and(|end| end <= now) {
        return Some(Action::Purge(next));
    }
    if end != terms::kept_until(volume) {
        terms::set_end(&mut next, end);
    }
    if let Some(accepted) = accepted {
        terms::apply(&mut next, accepted);
    }
    (next != *volume).then_some(Action::Update(next))
}

impl Planner<'_> {
    pub(super) fn keep(&mut self, name: &str, volume: &Volume) {
        let tree = &volume.tree;
        let sent = self.plan.progress.sent.get(name).cloned();
        let accepted = match &sent {
            Some(request @ Request::Change(terms)) if self.is_done(name, request) => Some(terms),
            _ => None,
        };
        let action = upkeep(tree, accepted, self.now);
        let action = action.or_else(|| (self.makes_room == Some(name)).then(|| Action::Purge(tree.clone())));
        if accepted.is_some() && action.is_some() {
            // They are remembered until the PersistentVolume has them, so that a failed update is repeated.
        } else if matches!(action, Some(Action::Purge(_))) {
            self.withdraw(name);
        } else {
            self.change(name, volume);
        }
        self.plan.actions.extend(action);
        if let Some(claim) = &volume.claim
            && let Some(capacity) = terms::unreported(tree, claim)
        {
            self.plan.actions.push(Action::ShowCapacity(claim.clone(), capacity.clone()));
        }
    }

    /// Tells the node the terms of a volume, unless it has them.
    fn change(&mut self, name: &str, Volume { tree, claim }: &Volume) {
        let (node, present) = (self.node, terms::present(tree));
        let mut wanted = terms::wanted(tree, claim.as_ref(), is_released(tree));
        let (is_growth, request) = (wanted.size > present.size, node.requests.get(name));
        let directory = node.directory.as_ref().filter(|_| !is_outside(node, tree));
        let has_failed = matches!(request, Some(Request::Failed(_)))
            && self.plan.progress.sent.get(name) != Some(&Request::Remove);
        let problem = match (directory, request) {
            (_, Some(Request::Create(_))) => return drop(self.plan.progress.sent.remove(name)),
            // The answer is awaited even if other terms are wanted by now, since the node may have applied these.
            (Some(_), Some(pending @ Request::Change(_))) => {
                self.plan.progress.sent.insert(name.to_owned(), pending.clone());
                return;
            }
            (None, _) if node.directory.is_none() => Some(self.no_directory()),
            (None, _) => Some(format!(
                "the volume lies outside of the present --local-volumes-dir of node {}: move it",
                node.name
            )),
            (_, Some(Request::Failed(why))) if has_failed => {
                Some(format!("node {} cannot enlarge the volume: {why}", node.name))
            }
            (Some(directory), _) => lack_of_space(&node.name, directory, &wanted, present.size),
        };
        let is_unknown = directory.is_some_and(|it| it.without_terms.iter().any(|other| other == name));
        match problem.filter(|_| is_growth || has_failed) {
            None => drop(self.plan.progress.reported.remove(name)),
            Some(why) => {
                let is_due = self.must_report(name);
                let about = claim.clone().filter(|_| is_due && is_growth);
                self.plan.actions.extend(about.map(|claim| Action::ReportGrowth(claim, why)));
                if !has_failed {
                    wanted.size = present.size;
                } else if !is_due && (is_unknown || wanted != present) {
                    return;
                }
            }
        }
        // This also ends a removal: an administrator may have changed the reclaim policy before the node could delete the data.
        self.withdraw(name);
        if is_unknown || directory.is_some() && wanted != present {
            self.send(name, Request::Change(wanted));
        }
    }
}
