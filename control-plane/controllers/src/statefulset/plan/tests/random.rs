//! Random scenarios: whatever users change, a StatefulSet gets all its pods in their revision, in order.

use super::*;
use crate::simulation::{Pods, Scenario, Simulation, simulate};
use crate::testing::view;

const IMAGES: [&str; 4] = ["a", "b", "c", "d"];

/// A StatefulSet with its pods.
struct World {
    set: Set,
    /// The image of the current template; its revision has the name `web-IMAGE`.
    image: &'static str,
    pods: Pods,
}

fn replicas(scenario: &mut Scenario) -> i64 {
    scenario.pick(&[0, 1, 2, 3, 4, 6])
}

fn strategy(scenario: &mut Scenario) -> Value {
    if scenario.percent(10) {
        return json!({"type": "OnDelete"});
    }
    let partition = scenario.pick(&[0, 0, 0, 1, 2, 5, 9]);
    let most = scenario.pick(&[json!(null), json!(null), json!(1), json!(2), json!("10%"), json!("100%")]);
    json!({"type": "RollingUpdate", "rollingUpdate": {"partition": partition, "maxUnavailable": most}})
}

fn ordinal(name: &str) -> i64 {
    parse_name(name).unwrap().1
}

impl World {
    fn new(scenario: &mut Scenario) -> Self {
        let spec = json!({
            "replicas": replicas(scenario),
            "podManagementPolicy": scenario.pick(&["OrderedReady", "OrderedReady", "Parallel"]),
            "ordinals": {"start": scenario.pick(&[0, 0, 5])},
            "minReadySeconds": scenario.pick(&[0, 0, 3]),
            "updateStrategy": strategy(scenario),
        });
        World { set: set(&spec), image: "a", pods: Pods::default() }
    }

    /// The ordinals in range whose pods are available.
    fn available(&self, now: Timestamp) -> Vec<i64> {
        let least = Duration::from_secs(self.set.spec.min_ready_seconds);
        let is_available = |pod: &&PodObject| {
            let ready = running_and_ready(pod) && pod.available(least, now) == Availability::Now;
            ready && !pod.meta().deleting()
        };
        let ordinals = self.pods.list.iter().filter(is_available).map(|pod| ordinal(&pod.meta().name));
        ordinals.filter(|ordinal| self.set.in_range(*ordinal)).collect()
    }

    fn execute(&mut self, action: &Action, now: Timestamp) {
        match action {
            Action::Create { pod, body } => {
                let available = self.available(now);
                let mut before = self.set.start()..ordinal(pod);
                let in_order = before.all(|ordinal| available.contains(&ordinal));
                assert!(
                    !self.set.ordered() || in_order,
                    "{pod} is created before earlier pods are available"
                );
                self.pods.create(body, now);
            }
            Action::Delete { pod } => self.pods.delete(pod, now),
            other => panic!("there is no reason for {other:?}"),
        }
    }
}

impl Simulation for World {
    fn change(&mut self, scenario: &mut Scenario) {
        match scenario.below(8) {
            0 | 1 => self.image = scenario.pick(&IMAGES),
            2 => self.set.spec.replicas = Some(replicas(scenario)),
            3 => {
                self.image = scenario.pick(&IMAGES);
                self.set.spec.replicas = Some(replicas(scenario));
            }
            4 => self.set.spec.update_strategy = view(&strategy(scenario)),
            _ => self.pods.disturb(scenario),
        }
        let spec = &self.set.spec;
        let sizes = format!("replicas {:?}, {:?}", spec.replicas, spec.update_strategy);
        scenario.record(format!("image {}, {sizes}, {}", self.image, spec.pod_management_policy));
    }

    fn reconcile(&mut self, scenario: &mut Scenario, _: usize) -> bool {
        let now = scenario.now;
        let update = version(&format!("web-{}", self.image), self.image);
        let known = &self.set.status.current_revision;
        let current = version(
            if known.is_empty() { &update.name } else { known },
            known.strip_prefix("web-").unwrap_or(self.image),
        );
        let plan = plan(&Input {
            set: &self.set,
            current: &current,
            update: &update,
            collisions: 0,
            pods: &self.pods.list,
            claims: &HashMap::new(),
            now,
        });
        let before = self.available(now).len();
        for action in plan.phases.iter().flatten().flatten() {
            self.execute(action, now);
        }
        let limit = self.set.max_unavailable();
        if limit.is_some() || self.set.ordered() {
            let least = usize::try_from(self.set.replicas() - limit.unwrap_or(1)).unwrap_or(0);
            let available = self.available(now).len();
            assert!(available >= least.min(before), "only {available} pods stay available, not {least}");
        }
        let changed = !plan.phases.is_empty() || plan.status != self.set.status;
        self.set.status = plan.status;
        changed
    }

    fn proceed(&mut self, scenario: &mut Scenario, percent: usize) -> bool {
        self.pods.proceed(scenario, percent)
    }

    fn check_end(&self) {
        let (set, update) = (&self.set, format!("web-{}", self.image));
        let mut ordinals: Vec<i64> = self.pods.list.iter().map(|pod| ordinal(&pod.meta().name)).collect();
        ordinals.sort_unstable();
        assert_eq!(ordinals, (set.start()..set.start() + set.replicas()).collect::<Vec<_>>());
        assert_eq!((set.status.replicas, set.status.available_replicas), (set.replicas(), set.replicas()));
        for pod in self.pods.list.iter().filter(|_| !set.on_delete()) {
            let kept = ordinal(&pod.meta().name) < set.start() + set.partition();
            assert!(kept || revision_of(pod) == update, "{} is not updated", pod.meta().name);
        }
        if !set.on_delete() && set.partition() == 0 {
            assert_eq!(
                (&set.status.current_revision, set.status.current_replicas),
                (&update, set.replicas())
            );
        }
    }
}

#[test]
fn every_update_ends_and_keeps_the_order_of_the_pods() {
    simulate(100, 5_000, World::new);
}
