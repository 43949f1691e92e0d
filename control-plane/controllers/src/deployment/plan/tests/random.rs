//! Random scenarios: whatever users change, a rollout completes, and never has too many pods or too few.

use super::*;
use crate::deployment::model::{DeploymentSpec, ROLLBACK};
use crate::deployment::rollback::rollback;
use crate::objects::controller_reference;
use crate::replicaset::plan::{Input as SetInput, Plan as SetPlan, Spec as SetSpec, plan as plan_set};
use crate::replicaset::pod_from;
use crate::simulation::{Pods, Scenario, Simulation, simulate};
use crate::testing::view;
use crate::workload::{Strategy, StrategyType};
use std::collections::BTreeMap;

const IMAGES: [&str; 4] = ["a", "b", "c", "d"];
const LIMITS: [&str; 8] = ["0", "1", "2", "3", "0%", "25%", "50%", "100%"];

/// A Deployment with its ReplicaSets and their pods.
struct World {
    deployment: Deployment,
    sets: Vec<ReplicaSet>,
    /// The pods of each ReplicaSet, by its name.
    pods: BTreeMap<String, Pods>,
}

fn replicas(scenario: &mut Scenario) -> i64 {
    scenario.pick(&[0, 1, 2, 3, 4, 5, 7, 9])
}

fn strategy(scenario: &mut Scenario) -> Strategy {
    let (surge, unavailable) = (scenario.pick(&LIMITS), scenario.pick(&LIMITS));
    view(&rolling(surge, unavailable))
}

fn set_image(spec: &mut DeploymentSpec, image: &str) {
    spec.template["spec"]["containers"][0]["image"] = image.into();
}

impl World {
    fn new(scenario: &mut Scenario) -> Self {
        let mut deployment = deployment(replicas(scenario), "a", json!({"type": "Recreate"}));
        if scenario.percent(75) {
            deployment.spec.strategy = strategy(scenario);
        }
        deployment.spec.min_ready_seconds = scenario.pick(&[0, 0, 4]);
        deployment.spec.progress_deadline_seconds = Some(10);
        World { deployment, sets: Vec::new(), pods: BTreeMap::new() }
    }

    /// What the ReplicaSet controller does for a set.
    fn set_plan(&self, set: &ReplicaSet, now: Timestamp) -> SetPlan {
        let spec = SetSpec {
            replicas: set.spec.replicas,
            min_ready_seconds: set.spec.min_ready_seconds,
            ..SetSpec::default()
        };
        let pods = &self.pods[set.name()].list;
        plan_set(&SetInput { meta: &set.metadata.meta, spec: &spec, pods, related: &[], now })
    }

    /// The ReplicaSet controller counts the pods of all sets. It creates and deletes pods later, in [`World::resize`].
    fn count(&mut self, now: Timestamp) {
        let counts: Vec<Value> = self.sets.iter().map(|set| self.set_plan(set, now).counts).collect();
        for (set, counts) in self.sets.iter_mut().zip(counts) {
            set.status = view(&counts);
        }
    }

    /// The ReplicaSet controller creates and deletes the pods of one set.
    fn resize(&mut self, at: usize, now: Timestamp) -> bool {
        let set = &self.sets[at];
        let plan = self.set_plan(set, now);
        let others_run = self.pods.iter().any(|(name, pods)| name != set.name() && pods.any_running());
        let may_create = self.deployment.rolling() || !others_run;
        assert!(may_create || plan.create == 0, "with Recreate, pods of two templates run at once");
        let owner = controller_reference("apps/v1", "ReplicaSet", set.name(), &set.metadata.meta.uid);
        let body = pod_from(&set.spec.template, set.name(), owner);
        let pods = self.pods.get_mut(set.name()).unwrap();
        for _ in 0..plan.create {
            pods.create(&body, now);
        }
        for name in &plan.delete {
            pods.delete(name, now);
        }
        plan.create > 0 || !plan.delete.is_empty()
    }

    /// The number of pods that the ReplicaSets are to have, and how many of them are available already.
    fn totals(&self) -> (i64, i64) {
        let available = |set: &ReplicaSet| set.status.available_replicas.min(set.replicas());
        (self.sets.iter().map(ReplicaSet::replicas).sum(), self.sets.iter().map(available).sum())
    }

    /// The Deployment controller reconciles.
    fn roll_out(&mut self, now: Timestamp) -> bool {
        if let Some(rollback) = rollback(&self.deployment, &self.sets) {
            self.deployment.metadata.annotations = Some(rollback.annotations);
            if let Some(template) = rollback.template {
                self.deployment.spec.template = template;
            }
            return true;
        }
        self.count(now);
        let (_, old) = split_sets(&self.deployment, &self.sets);
        let old_pods_running = old.iter().any(|set| self.pods[set.name()].any_running());
        let all: Vec<&ReplicaSet> = self.sets.iter().collect();
        let scaling = self.deployment.spec.paused || is_scaling(&self.deployment, &all);
        let (requested_before, available_before) = self.totals();

        let plan = plan(&self.deployment, &self.sets, old_pods_running, now);
        let changed = plan.create.is_some()
            || plan.annotate.is_some()
            || plan.revision.is_some()
            || !plan.scale.is_empty()
            || !plan.delete.is_empty()
            || plan.status != self.deployment.status.tree;
        apply(&mut self.deployment, &mut self.sets, &plan);
        self.pods.retain(|name, _| self.sets.iter().any(|set| set.name() == name));
        for set in &self.sets {
            self.pods.entry(set.name().to_owned()).or_default();
        }

        let (requested, available) = self.totals();
        let want = self.deployment.replicas();
        let (surge, unavailable) = self.deployment.surge_and_unavailable();
        assert!(requested <= requested_before.max(want + surge), "{requested} pods are requested");
        // After a change of the size, all sets change in proportion, whether their pods are available or not.
        let keeps_available = self.deployment.rolling() && !scaling;
        let least = available_before.min(want - unavailable);
        assert!(!keeps_available || available >= least, "only {available} pods stay available, not {least}");
        changed
    }
}

impl Simulation for World {
    fn change(&mut self, scenario: &mut Scenario) {
        let spec = &mut self.deployment.spec;
        match scenario.below(10) {
            0 | 1 => set_image(spec, scenario.pick(&IMAGES)),
            2 => spec.replicas = Some(replicas(scenario)),
            3 => {
                set_image(spec, scenario.pick(&IMAGES));
                spec.replicas = Some(replicas(scenario));
            }
            4 => spec.paused = !spec.paused,
            5 if spec.strategy.kind == StrategyType::RollingUpdate => spec.strategy = strategy(scenario),
            6 => {
                let revision = scenario.pick(&["0", "0", "1", "2", "7"]);
                let annotations = self.deployment.metadata.annotations.get_or_insert_default();
                annotations.insert(ROLLBACK.into(), revision.into());
            }
            _ => {
                let names: Vec<String> = self.pods.keys().cloned().collect();
                if !names.is_empty() {
                    self.pods.get_mut(&scenario.pick(&names)).unwrap().disturb(scenario);
                }
            }
        }
        let Deployment { metadata, spec, .. } = &self.deployment;
        let image = &spec.template["spec"]["containers"][0]["image"];
        scenario.record(format!(
            "image {image}, replicas {:?}, paused {}, rollback {:?}, {:?}",
            spec.replicas,
            spec.paused,
            metadata.annotation(ROLLBACK),
            spec.strategy
        ));
    }

    fn resume(&mut self) {
        self.deployment.spec.paused = false;
    }

    fn reconcile(&mut self, scenario: &mut Scenario, percent: usize) -> bool {
        let mut changed = self.roll_out(scenario.now);
        for at in 0..self.sets.len() {
            changed |= scenario.percent(percent) && self.resize(at, scenario.now);
        }
        changed
    }

    fn proceed(&mut self, scenario: &mut Scenario, percent: usize) -> bool {
        let mut any = false;
        for pods in self.pods.values_mut() {
            any |= pods.proceed(scenario, percent);
        }
        any
    }

    fn check_end(&self) {
        let want = self.deployment.replicas();
        for field in ["replicas", "updatedReplicas", "availableReplicas"] {
            assert_eq!(self.deployment.status.tree[field].as_i64().unwrap_or(0), want, "{field}");
        }
        assert_eq!(progressing(&self.deployment), "NewReplicaSetAvailable");
        let (new, old) = split_sets(&self.deployment, &self.sets);
        assert_eq!(new.map(ReplicaSet::replicas), Some(want));
        for set in &old {
            assert_eq!(set.replicas(), 0);
            assert!(!self.pods[set.name()].any_running(), "pods of {} run", set.name());
        }
        assert!(old.len() <= 2, "{} old sets, more than the history limit", old.len());
    }
}

#[test]
fn every_rollout_ends_and_keeps_to_its_limits() {
    simulate(100, 5_000, World::new);
}
