use super::*;
use skep_object::local_volumes::{KEPT_UNTIL, TERMS, Terms};

/// A node with its volumes. It accepts each request, unless it has a `refusal`.
struct World {
    node: Node,
    volumes: Vec<Volume>,
    progress: Progress,
    now: Timestamp,
    refusal: Option<&'static str>,
    /// What the node was asked.
    asked: Vec<Request>,
}

impl World {
    fn new(volume: Value) -> Self {
        let volumes = vec![volume.into()];
        World {
            node: node(&[]),
            volumes,
            progress: Progress::default(),
            now: now(),
            refusal: None,
            asked: Vec::new(),
        }
    }

    /// With a claim of 2Gi that requests this size now.
    fn growing(size: &str) -> Self {
        let (mut world, mut claim) = (World::new(volume("Bound")), claim().tree);
        claim["spec"]["resources"]["requests"]["storage"] = size.into();
        claim["status"] = json!({"capacity": {"storage": "2Gi"}});
        world.volumes[0].claim = Some(claim);
        world
    }

    fn directory(&mut self) -> &mut LocalVolumes {
        self.node.directory.as_mut().unwrap()
    }

    /// Plans until nothing changes; returns the names of purged volumes, and the reports.
    fn settle(&mut self) -> Vec<String> {
        let mut told = Vec::new();
        for _ in 0..10 {
            let plan = plan(&self.node, &[], &self.volumes, &self.progress, self.now);
            if plan.actions.is_empty()
                && plan.requests == self.node.requests
                && plan.progress == self.progress
            {
                return told;
            }
            (self.progress, self.node.requests) = (plan.progress, Requests::new());
            for (name, request) in plan.requests {
                // Removals take long.
                let answer = if let Request::Change(_) = request {
                    self.asked.push(request);
                    self.directory().without_terms.clear();
                    self.refusal.map(failed)
                } else {
                    Some(request)
                };
                self.node.requests.extend(answer.map(|answer| (name, answer)));
            }
            told.extend(plan.actions.into_iter().filter_map(|action| self.act(action)));
        }
        panic!("the plan does not settle");
    }

    fn act(&mut self, action: Action) -> Option<String> {
        let name = |volume: &Value| text(volume, "/metadata/name").to_owned();
        let index = |tree: &Value| self.volumes.iter().position(|it| name(&it.tree) == name(tree)).unwrap();
        match action {
            Action::Update(tree) => {
                let index = index(&tree);
                self.volumes[index].tree = tree;
            }
            Action::Purge(tree) => {
                let index = index(&tree);
                self.volumes[index].tree["metadata"]["deletionTimestamp"] = self.now.to_string().into();
                return Some(name(&tree));
            }
            Action::ShowCapacity(_, capacity) => {
                self.volumes[0].claim.as_mut()?["status"]["capacity"]["storage"] = capacity
            }
            Action::ReportGrowth(_, why) => return Some(why),
            other => panic!("{other:?}"),
        }
        None
    }

    fn capacities(&self) -> [&str; 2] {
        let Volume { tree, claim } = &self.volumes[0];
        [text(tree, "/spec/capacity/storage"), text(claim.as_ref().unwrap(), "/status/capacity/storage")]
    }
}

#[test]
fn a_volume_grows_once_its_node_has_accepted_the_size() {
    let mut world = World::growing("12Gi");
    assert_eq!((world.settle(), world.capacities()), (vec![], ["12Gi"; 2]));
    assert_eq!(world.asked, [Request::Change(Terms { size: 12 << 30, ..claim().terms() })]);
}

#[test]
fn a_claim_grows_only_when_there_is_room() {
    let mut world = World::growing("13Gi");
    let [why] = &world.settle()[..] else { panic!() };
    assert!(why.contains("only 10Gi") && why.contains("11Gi more"), "{why}");
    assert_eq!((world.capacities(), world.asked.len()), (["2Gi"; 2], 0));
    world.directory().free = "11Gi".into();
    assert_eq!((world.settle(), world.capacities()), (vec![], ["13Gi"; 2]));
}

#[test]
fn a_refused_growth_is_repeated_after_a_while() {
    let mut world = World { refusal: Some("read-only file system"), ..World::growing("3Gi") };
    let [why] = &world.settle()[..] else { panic!() };
    assert!(why.contains("read-only file system"), "{why}");
    world.refusal = None;
    assert_eq!((world.settle(), world.capacities()), (vec![], ["2Gi"; 2]));
    world.now += SignedDuration::from_secs(RETRY_SECONDS.into());
    world.settle();
    assert_eq!(world.capacities(), ["3Gi"; 2]);
}

#[test]
fn a_volume_without_terms_gets_no_limit() {
    let mut old = volume("Bound");
    old["metadata"]["annotations"].as_object_mut().unwrap().remove(TERMS);
    let mut world = World::new(old);
    world.directory().without_terms = vec![NAME.to_owned()];
    world.directory().free = "0".into();
    assert!(world.settle().is_empty());
    assert_eq!(world.asked, [Request::Change(Terms { is_limited: false, ..claim().terms() })]);
}

#[test]
fn a_class_can_allow_more_than_there_is() {
    let mut large = claim();
    large.tree["spec"]["resources"]["requests"]["storage"] = "1Ti".into();
    large.class.as_mut().unwrap().parameters = view(&json!({"allowOvercommit": "true"}));
    let terms = Terms { size: 1 << 40, is_promised: false, ..claim().terms() };
    assert_eq!(
        next(&Plan::default(), &[], &[large], &[]).requests,
        requests(&[(NAME, Request::Create(terms))])
    );
}

#[test]
fn the_data_of_a_deleted_claim_is_kept_for_a_day() {
    for has_node in [true, false] {
        let mut world = World::new(volume("Released"));
        assert!(world.settle().is_empty());
        assert_eq!(world.volumes[0].tree["metadata"]["annotations"][KEPT_UNTIL], "2026-05-02T12:00:00Z");
        assert_eq!(world.asked, [Request::Change(Terms { is_released: true, ..claim().terms() })]);
        let purges = [24 * 60 - 1, 1].map(|minutes| {
            world.now += SignedDuration::from_mins(minutes);
            if has_node {
                world.settle().len()
            } else {
                without_node("n1", &[], &world.volumes, world.now).len()
            }
        });
        assert_eq!(purges, [0, 1]);
        assert_eq!(world.node.requests.get(NAME) == Some(&Request::Remove), has_node);
    }
}

#[test]
fn a_volume_that_is_reserved_for_a_new_claim_does_not_expire() {
    let mut world = World::new(volume("Released"));
    world.settle();
    world.volumes[0].tree["spec"]["claimRef"] = json!({"namespace": "d", "name": "data"});
    world.now += SignedDuration::from_hours(25);
    world.directory().needs_room = true;
    assert!(world.settle().is_empty());
    assert!(world.volumes[0].tree["metadata"]["annotations"].get(KEPT_UNTIL).is_none());
    assert_eq!(world.asked.last(), Some(&Request::Change(claim().terms())));
}

#[test]
fn the_oldest_data_makes_room_first_and_alone() {
    let mut world = World::new(volume("Bound"));
    for name in ["pvc-c", "pvc-b"] {
        let mut released = volume("Released");
        released["metadata"]["name"] = name.into();
        released["spec"]["local"]["path"] = path_in(world.directory(), name).into();
        world.volumes.push(released.into());
        assert!(world.settle().is_empty());
        world.now += SignedDuration::from_hours(1);
    }
    world.directory().needs_room = true;
    assert_eq!(world.settle(), ["pvc-c"]);
    world.node.requests.insert("pvc-c".into(), failed("busy"));
    assert_eq!(
        first_to_make_room(&world.node, &world.volumes),
        Some("pvc-b"),
        "one that is stuck holds up no other"
    );
}

#[test]
fn ephemeral_volumes_and_classes_that_say_so_keep_no_data() {
    let (mut ephemeral, mut brief) = (claim(), claim());
    ephemeral.tree["metadata"]["ownerReferences"] = json!([{"kind": "Pod", "controller": true}]);
    brief.class.as_mut().unwrap().parameters = view(&json!({"keepDeletedFor": "0s"}));
    for claim in [ephemeral, brief] {
        let mut volume = claim.volume(&node(&[]), node(&[]).directory.as_ref().unwrap());
        volume["status"] = json!({"phase": "Released"});
        assert_eq!(World::new(volume).settle(), [NAME]);
    }
}

#[test]
fn retained_data_stays_if_its_object_is_deleted_during_a_change() {
    let sent = Request::Change(claim().terms());
    let asked = Plan {
        progress: Progress { sent: requests(&[(NAME, sent.clone())]), ..Progress::default() },
        ..Plan::default()
    };
    for before in [asked, Plan::default()] {
        for present in [&[(NAME, sent.clone())][..], &[(NAME, failed("full"))], &[]] {
            assert_eq!(next(&before, present, &[], &[]), Plan::default());
        }
    }
}

#[test]
fn a_volume_that_moves_is_neither_changed_nor_removed() {
    let mut expired = volume("Released");
    expired["metadata"]["annotations"][KEPT_UNTIL] = now().to_string().into();
    let mut purged = expired.clone();
    purged["metadata"]["deletionTimestamp"] = now().to_string().into();
    for mut world in [World::growing("3Gi"), World::new(expired), World::new(purged)] {
        world.volumes[0].tree["metadata"]["annotations"][skep_object::local_moves::MOVE] = "{}".into();
        assert_eq!((world.settle(), world.asked.len(), world.node.requests.len()), (vec![], 0, 0));
    }
}
