//! What a `KubeSchedulerConfiguration` decides. The defaults are those of kube-scheduler.

use super::model::Spread;
use super::plugins::filter::Plugin;
use super::plugins::score::{Scorer, Strategy};
use skep_object::scheduling::RequiredNodeAffinity;
use skep_object::selector::NodeTerm;
use skep_object::validation::resources::is_extended;
use std::time::Duration;

/// The value of `spec.schedulerName` that selects the default profile.
pub const NAME: &str = "default-scheduler";

/// The configuration of the scheduler.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// At least one.
    pub(crate) profiles: Vec<Profile>,
    pub(crate) backoff: Backoff,
}

impl Default for Config {
    fn default() -> Self {
        Config { profiles: vec![Profile::default()], backoff: Backoff::DEFAULT }
    }
}

impl Config {
    /// Whether there is a profile for this `spec.schedulerName`.
    pub fn serves(&self, scheduler: &str) -> bool {
        self.profiles.iter().any(|profile| profile.name == scheduler)
    }

    /// The position of the profile with this name, or else of the first one.
    pub(crate) fn position(&self, scheduler: &str) -> usize {
        self.profiles.iter().position(|profile| profile.name == scheduler).unwrap_or(0)
    }
}

/// The delay after failed attempts for a pod, which doubles with each one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Backoff {
    pub(crate) initial: Duration,
    pub(crate) max: Duration,
}

impl Backoff {
    pub(crate) const DEFAULT: Backoff =
        Backoff { initial: Duration::from_secs(1), max: Duration::from_secs(10) };

    /// The time that a pod waits after this number of failures.
    pub(crate) fn after(self, failures: u32) -> Duration {
        skep_base::Backoff::new(self.initial, self.max).delay(failures.saturating_sub(1))
    }
}

impl Default for Backoff {
    fn default() -> Self {
        Backoff::DEFAULT
    }
}

/// The rules for the pods with one `spec.schedulerName`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Profile {
    pub(crate) name: String,
    /// In the order in which they run.
    pub(crate) filters: Vec<Plugin>,
    /// With their weights.
    pub(crate) scores: Vec<(Scorer, i64)>,
    /// Whether pods preempt others.
    pub(crate) preempts: bool,
    /// Whether a pod that fits nowhere gives up the devices of its claims.
    pub(crate) deallocates: bool,
    /// The percentage of all nodes at which the search for feasible ones stops; 0 if it depends on the size of the cluster.
    pub(crate) percentage: usize,
    /// How `NodeResourcesFit` scores.
    pub(crate) strategy: Strategy,
    /// The resources that it scores, with their weights.
    pub(crate) scored: Vec<(String, i64)>,
    /// Extended resources that it does not filter by.
    pub(crate) ignored: Vec<String>,
    /// The domains of further such resources.
    pub(crate) ignored_groups: Vec<String>,
    /// The resources whose use is evened out.
    pub(crate) balanced: Vec<String>,
    /// Constraints of pods without their own, as yet without selectors; `None` for the system's.
    pub(crate) default_spread: Option<Vec<Spread>>,
    /// Required node affinity of all pods.
    pub(crate) added_affinity: RequiredNodeAffinity,
    /// Preferred node affinity of all pods.
    pub(crate) added_terms: Vec<(i64, NodeTerm)>,
    /// The weight with which the required affinity of an existing pod counts as a preference.
    pub(crate) hard_affinity_weight: i64,
    /// Whether the terms of existing pods only score for pods with preferred terms of their own.
    pub(crate) ignores_existing_preferences: bool,
}

impl Default for Profile {
    fn default() -> Self {
        let resources = ["cpu", "memory"].map(str::to_owned);
        Profile {
            name: NAME.to_owned(),
            filters: Plugin::ALL.into(),
            scores: Scorer::WEIGHTS.into(),
            preempts: true,
            deallocates: true,
            percentage: 0,
            strategy: Strategy::LeastAllocated,
            scored: resources.clone().map(|name| (name, 1)).into(),
            ignored: Vec::new(),
            ignored_groups: Vec::new(),
            balanced: resources.into(),
            default_spread: None,
            added_affinity: RequiredNodeAffinity::default(),
            added_terms: Vec::new(),
            hard_affinity_weight: 1,
            ignores_existing_preferences: false,
        }
    }
}

impl Profile {
    /// Whether a filter is enabled.
    pub fn filters_by(&self, plugin: Plugin) -> bool {
        self.filters.contains(&plugin)
    }

    /// Whether a node need not have a resource that a pod requests.
    pub fn ignores(&self, resource: &str) -> bool {
        let has_group = |group: &String| resource.split_once('/').is_some_and(|(domain, _)| domain == group);
        (self.ignored.iter().any(|name| name == resource) || self.ignored_groups.iter().any(has_group))
            && is_extended(resource)
    }

    /// How many feasible nodes are enough to choose from: all up to a hundred, then a share that by default shrinks with the size of the
    /// cluster.
    pub fn feasible_nodes_to_find(&self, total: usize) -> usize {
        const ALL: usize = 100;
        let adaptive = 50usize.saturating_sub(total / 125).max(5);
        let share = if self.percentage == 0 { adaptive } else { self.percentage };
        if total <= ALL { total.max(1) } else { (total * share / 100).max(ALL) }
    }
}
