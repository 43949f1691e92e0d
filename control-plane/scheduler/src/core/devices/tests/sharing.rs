//! Devices that have counters in common or belong to several claims, and searches among many devices.

use super::*;
use skep_testing::Random;

/// The slices of a pool whose devices, named by their numbers, consume these amounts of a counter.
fn partitions(total: i64, amounts: &[i64]) -> [Value; 2] {
    let counters = |amount: i64| json!({"memory": {"value": amount.to_string()}});
    let partition = |(number, amount): (usize, &i64)| {
        let mut partition = device(&number.to_string(), "x", 0);
        partition["consumesCounters"] = json!([{"counterSet": "s", "counters": counters(*amount)}]);
        partition
    };
    let devices: Vec<Value> = amounts.iter().enumerate().map(partition).collect();
    let mut slices = [slice(json!([])), slice(devices.into())];
    slices[0]["spec"]["sharedCounters"] = json!([{"name": "s", "counters": counters(total)}]);
    for slice in &mut slices {
        slice["spec"]["pool"]["resourceSliceCount"] = 2.into();
    }
    slices
}

fn count(count: usize) -> Value {
    requests(json!([exactly("gpu", json!({"count": count}))]))
}

/// A claim for a device with this much memory.
fn memory(amount: &str) -> Value {
    requests(json!([exactly("gpu", json!({"capacity": {"requests": {"memory": amount}}}))]))
}

#[test]
fn partitions_consume_no_more_than_their_counters_have() {
    let mut slices = partitions(10, &[6, 6, 4]);
    assert_eq!(chosen(&needs(&slices, &[count(2)]), "a").unwrap(), ["r:0 r:2"]);
    assert!(chosen(&needs(&slices, &[count(3)]), "a").is_err());
    let mut next = needs(&slices, &[count(1)]);
    next.in_use = in_use(&needs(&slices, &[count(1)]).allocate(&node("a")).unwrap()[0].devices);
    assert_eq!(chosen(&next, "a").unwrap(), ["r:2"], "another claim has the first");
    slices[1]["spec"]["devices"][0]["consumesCounters"][0]["counterSet"] = "unknown".into();
    assert!(chosen(&needs(&slices, &[count(1)]), "a").is_err(), "the pool contradicts itself");
}

#[test]
fn claims_share_the_capacity_of_a_device() {
    let mut shared = device("0", "x", 0);
    shared["allowMultipleAllocations"] = true.into();
    shared["capacity"]["memory"]["requestPolicy"] =
        json!({"default": "1Gi", "validRange": {"min": "1Gi", "step": "1Gi"}});
    let slices = [slice(json!([shared]))];
    let together = |amounts: [&str; 2]| needs(&slices, &amounts.map(memory)).allocate(&node("a"));
    assert!(together(["4500Mi", "3500Mi"]).is_err(), "rounded up, they are 9 GiB");
    let mut first = together(["4500Mi", "3Gi"]).unwrap().remove(0);
    let result = first.status["devices"]["results"][0].clone();
    assert_eq!(result["consumedCapacity"], json!({"memory": "5Gi"}));
    first.complete("2026-05-01T12:00:00Z".into(), || "id".to_owned());
    assert_eq!(first.status["devices"]["results"][0]["shareID"], "id");
    let claim = json!({"status": {"allocation": first.status}});
    assert_eq!(allocated_devices(&claim), first.devices);
    let beside = |amount: &str| {
        let mut needs = needs(&slices, &[memory(amount)]);
        needs.in_use = in_use(&first.devices);
        chosen(&needs, "a").is_ok()
    };
    assert_eq!((beside("3Gi"), beside("4Gi")), (true, false));
}

#[test]
fn devices_that_need_time_are_taken_last_and_say_for_what_they_wait() {
    let mut slow = slice(json!([device("0", "x", 0)]));
    slow["spec"]["pool"]["name"] = "0".into();
    let fields = json!({"bindsToNode": true, "bindingConditions": ["d/ready"], "bindingFailureConditions": ["d/lost"]});
    slow["spec"]["devices"][0].as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
    let fast = slice(json!([device("1", "x", 0)]));
    assert_eq!(chosen(&needs(&[slow.clone(), fast], &[count(1)]), "a").unwrap(), ["r:1"]);
    slow["spec"].as_object_mut().unwrap().remove("nodeName");
    slow["spec"]["allNodes"] = true.into();
    let status = needs(&[slow], &[count(1)]).allocate(&node("a")).unwrap().remove(0).status;
    assert_eq!(status["devices"]["results"][0]["bindingConditions"], json!(["d/ready"]));
    let nodes = &status["nodeSelector"]["nodeSelectorTerms"][0]["matchFields"][0]["values"];
    assert_eq!(*nodes, json!(["a"]));
}

/// What claims have of five devices, counted one by one.
#[derive(Default)]
struct Count {
    owners: [usize; 5],
    shares: [usize; 5],
    /// GiB that the shares take.
    memory: [i64; 5],
}

impl Count {
    fn of(claims: &[Vec<AllocatedDevice>]) -> Self {
        let mut all = Count::default();
        for device in claims.iter().flatten() {
            let number: usize = device.id.device.parse().unwrap();
            match &device.share {
                None => all.owners[number] += 1,
                Some(share) => {
                    all.shares[number] += 1;
                    all.memory[number] += share["memory"].value() >> 30;
                }
            }
        }
        all
    }

    fn is_used(&self, number: usize) -> bool {
        self.owners[number] + self.shares[number] > 0
    }

    fn consumed(&self, amounts: &[i64]) -> i64 {
        amounts.iter().enumerate().filter(|(number, _)| self.is_used(*number)).map(|(_, amount)| amount).sum()
    }
}

#[test]
fn random_claims_get_what_is_left_and_never_more() {
    let mut random = Random::new(7);
    let mut draw = |bound: usize| random.below(bound);
    let mut refusals = 0;
    for _ in 0..200 {
        let amounts: Vec<i64> = (0..5).map(|_| draw(5) as i64).collect();
        let shared: Vec<bool> = (0..5).map(|_| draw(2) == 0).collect();
        let total = draw(12) as i64;
        let mut slices = partitions(total, &amounts);
        for (number, is_shared) in shared.iter().enumerate() {
            slices[1]["spec"]["devices"][number]["allowMultipleAllocations"] = (*is_shared).into();
        }
        let mut claims: Vec<Vec<AllocatedDevice>> = Vec::new();
        for _ in 0..15 {
            if !claims.is_empty() && draw(3) == 0 {
                claims.swap_remove(draw(claims.len()));
            }
            let (count, wanted) = (1 + draw(2), 1 + draw(8) as i64);
            let more = json!({"count": count, "capacity": {"requests": {"memory": format!("{wanted}Gi")}}});
            let mut needs = needs(&slices, &[requests(json!([exactly("gpu", more)]))]);
            needs.in_use = in_use(&claims.concat());
            let before = Count::of(&claims);
            let fits = |number: usize| {
                let has_counter = before.consumed(&amounts) + amounts[number] <= total;
                match (shared[number], before.is_used(number)) {
                    (true, true) => before.memory[number] + wanted <= 8,
                    (_, is_used) => !is_used && has_counter,
                }
            };
            match needs.allocate(&node("a")) {
                Ok(mut allocated) => claims.push(allocated.remove(0).devices),
                Err(why) => {
                    refusals += 1;
                    assert!(count > 1 || !(0..5).any(fits), "{why}, but a device is left");
                }
            }
            let after = Count::of(&claims);
            assert!(after.consumed(&amounts) <= total, "the counter is over its total");
            for number in 0..5 {
                assert!(after.owners[number] <= 1 && after.memory[number] <= 8);
                assert!(after.owners[number] == 0 || after.shares[number] == 0);
            }
        }
    }
    assert!(refusals > 100, "{refusals} refusals test too little");
}

#[test]
fn a_group_is_found_among_many_devices() {
    let devices: Vec<Value> = (0..1280).map(|number| device(&number.to_string(), "x", number % 20)).collect();
    let mut claim = count(32);
    claim["constraints"] = json!([{"matchAttribute": "d/numa"}]);
    let mut needs = needs(&[slice(devices.into())], &[claim]);
    // On the last NUMA node 32 devices are free, on the others 31.
    let is_free = |number: &i64| if number % 20 == 19 { number / 20 >= 32 } else { number / 20 < 31 };
    let used = (0..1280).filter(|number| !is_free(number)).map(|number| AllocatedDevice {
        id: DeviceId { driver: "d".into(), pool: "a".into(), device: number.to_string().into() },
        share: None,
    });
    needs.in_use = in_use(&used.collect::<Vec<_>>());
    let found = needs.allocate(&node("a")).unwrap().remove(0).devices;
    assert_eq!(found.len(), 32);
    assert!(found.iter().all(|device| device.id.device.parse::<i64>().unwrap() % 20 == 19));
}

#[test]
fn a_search_among_many_devices_ends_without_a_solution() {
    let equal: Vec<Value> = (0..320).map(|number| device(&number.to_string(), "x", 0)).collect();
    let claims = vec![count(30); 11];
    let why = chosen(&needs(&[slice(equal.into())], &claims), "a").unwrap_err();
    assert_eq!(why, "cannot allocate all claims", "devices that can replace each other are tried once");
    // Nine of these devices fit, in more combinations than can be tried, but no ten.
    let amounts: Vec<i64> = (1001..2281).collect();
    let why = chosen(&needs(&partitions(10_000, &amounts), &[count(10)]), "a").unwrap_err();
    assert!(why.contains("too many attempts"), "{why}");
}

#[test]
fn a_changed_slice_decodes_only_its_pool_and_gives_the_inventory_of_all_slices() {
    let pool = |name: &str, total: i64| {
        let mut slices = partitions(total, &[6, 4]);
        for (number, slice) in slices.iter_mut().enumerate() {
            slice["metadata"] = json!({"name": format!("{name}-{number}")});
            slice["spec"]["pool"]["name"] = name.into();
        }
        slices.map(|slice| Arc::new(skep_object::Object::from_value(slice, 1, &[]).unwrap()))
    };
    let describe = |inventory: &Inventory| {
        let (node, counters) = (node("a"), inventory.free_counters(&DevicesInUse::default()));
        format!("{:?} {counters:?} {:?}", inventory.on(&node), inventory.unsettled_on(&node))
    };
    let mut slices = [pool("p", 10), pool("q", 20), pool("r", 30)].concat();
    let mut pools = Pools::default();
    slices.iter().rev().for_each(|slice| pools.apply(None, Some(slice)));
    pools.inventory();
    // The second pool gets another total; then the first one is incomplete, and then gone.
    for (position, new, decoded) in [(2, Some(pool("q", 7)[0].clone()), 2), (0, None, 1), (0, None, 0)] {
        let old = slices.splice(position..=position, new.clone()).next();
        pools.apply(old.as_ref(), new.as_ref());
        assert_eq!(crate::core::work::of(|| drop(pools.inventory())), decoded);
        let trees: Vec<Value> = slices.iter().map(|slice| slice.value()).collect();
        assert_eq!(describe(&pools.inventory()), describe(&Inventory::new(&trees)));
    }
}

#[test]
fn a_rule_taints_the_devices_that_it_selects_and_decodes_only_their_pool() {
    let mut pools = Pools::default();
    for name in ["p", "q"] {
        let pool = json!({"name": name, "resourceSliceCount": 1});
        let spec =
            json!({"driver": "d", "pool": pool, "allNodes": true, "devices": [{"name": "0"}, {"name": "1"}]});
        let slice =
            skep_object::Object::from_value(json!({"metadata": {"name": name}, "spec": spec}), 1, &[]);
        pools.apply(None, Some(&Arc::new(slice.unwrap())));
    }
    pools.inventory();
    for (selector, effect, expected, decoded, may_help) in [
        (json!({"pool": "p"}), "None", "", 0, false),
        (json!({"pool": "p"}), "NoSchedule", "d/p/0 d/p/1", 1, false),
        (json!({"pool": "p"}), "NoSchedule", "d/p/0 d/p/1", 0, false),
        (json!({"driver": "d", "device": "1"}), "NoExecute", "d/p/1 d/q/1", 2, true),
        (Value::Null, "NoExecute", "", 2, true),
    ] {
        let tree =
            json!({"spec": {"deviceSelector": selector, "taint": {"key": "broken", "effect": effect}}});
        let rule = skep_views::View::of(&skep_object::Object::from_value(tree, 1, &[]).unwrap());
        assert_eq!(pools.apply_rule("r", Some(rule)), may_help, "{selector} {effect}");
        assert_eq!(crate::core::work::of(|| drop(pools.inventory())), decoded, "{selector} {effect}");
        let inventory = pools.inventory();
        let tainted = inventory.on(&node("a")).into_iter().filter(|device| !device.taints.is_empty());
        assert_eq!(tainted.map(|device| device.id.to_string()).collect::<Vec<_>>().join(" "), expected);
    }
}
