use super::super::cpu_topology::{CpuTopology, Processor};
use super::super::cpus::CpuPolicy;
use super::super::devices::Device;
use super::super::memory::{MemoryTable, Sizes};
use super::*;
use serde_json::{Value, json};
use skep_testing::random_numbers;

const GPU: &str = "x.y/gpu";

/// Eight CPUs without hyperthreading on two NUMA nodes, of which 0 is reserved, and one GPU on each node.
fn inventory(alignment: Alignment) -> Inventory {
    let processor = |cpu: u32| Processor { cpu, core: cpu, cache: cpu, socket: cpu / 4, node: cpu / 4 };
    let gpu = |(id, nodes): (&str, NodeMask)| (id.to_owned(), Device { healthy: true, nodes });
    Inventory {
        topology: CpuTopology { processors: (0..8).map(processor).collect() },
        cpu_policy: CpuPolicy::Static,
        reserved: "0".parse().unwrap(),
        alignment,
        devices: BTreeMap::from([(GPU.to_owned(), [("a", 1), ("b", 2)].into_iter().map(gpu).collect())]),
        ..Inventory::default()
    }
}

/// Adds 10 MiB of memory on each of these NUMA nodes, of which 1 MiB is reserved.
fn with_memory(inventory: Inventory, nodes: &[u32]) -> Inventory {
    let machine = nodes.iter().map(|node| (*node, Sizes::from([("memory".to_owned(), 10 << 20)])));
    let reserved = nodes.iter().map(|node| format!("{node}:memory=1Mi")).collect::<Vec<_>>().join(",");
    let reserved = reserved.parse().unwrap();
    Inventory { memory: Some(MemoryTable::new(machine.collect(), &reserved).unwrap()), ..inventory }
}

fn record() -> AssignmentRecord {
    AssignmentRecord { resources: BTreeSet::from([GPU.to_owned()]), ..AssignmentRecord::default() }
}

fn container(name: &str, cpus: u32, gpus: u32) -> Value {
    let amounts = json!({"cpu": cpus.to_string(), "memory": "1Mi", GPU: gpus.to_string()});
    json!({"name": name, "resources": {"requests": amounts, "limits": amounts}})
}

/// A container that requests so many MiB of memory, and half a CPU if it requests no whole ones.
fn large(name: &str, cpus: u32, mebibytes: u32) -> Value {
    let cpu = if cpus == 0 { "500m".to_owned() } else { cpus.to_string() };
    let amounts = json!({"cpu": cpu, "memory": format!("{mebibytes}Mi")});
    json!({"name": name, "resources": {"requests": amounts, "limits": amounts}})
}

/// Assigns CPUs, devices and memory to all containers of a pod, as the agent does.
fn assign(
    inventory: &Inventory,
    record: &mut AssignmentRecord,
    uid: &str,
    spec: Value,
) -> Result<PodAssignments, Rejection> {
    let spec: PodSpec = serde_json::from_value(spec).unwrap();
    let mut assigned = PodAssignments::new();
    for c in spec.init_containers.iter().flatten().chain(&spec.containers) {
        let plan = inventory.plan(&spec, c, record, &assigned)?;
        let devices = plan.choices.into_iter().map(|choice| {
            let ids = choice.choose(&[]);
            (choice.resource, AssignedDevices { ids, ..AssignedDevices::default() })
        });
        let one = Assignment { cpus: plan.cpus, devices: devices.collect(), memory: plan.memory };
        add(&spec, &mut assigned, c, one);
    }
    record.pods.insert(uid.to_owned(), assigned.clone());
    Ok(assigned)
}

#[test]
fn containers_take_over_what_ended_init_containers_had() {
    let (inventory, mut record) = (inventory(Alignment::None), record());
    let mut sidecar = container("sidecar", 1, 0);
    sidecar["restartPolicy"] = json!("Always");
    let spec = json!({
        "initContainers": [container("init", 4, 2), sidecar],
        "containers": [container("first", 2, 1), container("second", 2, 1)],
    });
    let assigned = assign(&inventory, &mut record, "u", spec).unwrap();
    let cpus = |name: &str| assigned[name].cpus.clone();
    let later = [cpus("sidecar"), cpus("first"), cpus("second")];
    let all = later.iter().fold(CpuSet::default(), |all, one| all.union(one));
    assert_eq!((cpus("init").len(), all.len()), (4, 5), "they run at the same time: {later:?}");
    assert!(cpus("init").difference(&all).is_empty(), "{later:?}");
    assert_eq!(
        (&assigned["first"].devices[GPU].ids, &assigned["second"].devices[GPU].ids),
        (&vec!["a".into()], &vec!["b".into()])
    );
    assert_eq!(inventory.shared(&record).len(), 3);
}

#[test]
fn processors_and_devices_of_a_container_are_on_one_numa_node() {
    let (inventory, mut record) = (inventory(Alignment::SingleNumaNode), record());
    let one = |cpus, gpus| json!({"containers": [container("c", cpus, gpus)]});
    // Node 0 has three assignable CPUs, so this needs node 1.
    let first = assign(&inventory, &mut record, "u1", one(4, 1)).unwrap();
    assert_eq!(
        (first["c"].cpus.to_string().as_str(), &first["c"].devices[GPU].ids),
        ("4-7", &vec!["b".into()])
    );
    let second = assign(&inventory, &mut record, "u2", one(2, 1)).unwrap();
    assert_eq!(
        (second["c"].cpus.to_string().as_str(), &second["c"].devices[GPU].ids),
        ("1-2", &vec!["a".into()])
    );
    record.pods.remove("u2");
    let refused = assign(&inventory, &mut record, "u3", one(4, 0)).unwrap_err();
    assert_eq!(refused.reason, "TopologyAffinityError");
}

#[test]
fn pods_that_ask_for_too_much_are_rejected_in_the_words_of_the_kubelet() {
    let (inventory, mut record) = (inventory(Alignment::None), record());
    let refused =
        assign(&inventory, &mut record, "u", json!({"containers": [container("c", 1, 3)]})).unwrap_err();
    assert_eq!(refused.reason, "UnexpectedAdmissionError");
    assert_eq!(
        refused.message,
        "Allocate failed due to requested number of devices unavailable for x.y/gpu. Requested: 3, Available: 2, which is unexpected"
    );
    let refused =
        assign(&inventory, &mut record, "u", json!({"containers": [container("c", 8, 0)]})).unwrap_err();
    assert!(refused.message.contains("requested=8, available=7"), "{refused:?}");
    assert!(record.pods.is_empty());
}

#[test]
fn nothing_belongs_to_two_pods() {
    let (inventory, mut record) = (inventory(Alignment::BestEffort), record());
    let mut below = random_numbers(11);
    for round in 0..500 {
        let uid = below(6).to_string();
        if record.pods.remove(&uid).is_none() {
            let spec =
                json!({"containers": [container("c", below(4), below(2)), container("d", below(3), 0)]});
            let _ = assign(&inventory, &mut record, &uid, spec);
        }
        let each = record.pods.values().flat_map(BTreeMap::values);
        let (cpus, gpus) = each.fold((0, 0), |(cpus, gpus), one| {
            (
                cpus + one.cpus.len(),
                gpus + one.devices.values().map(|devices| devices.ids.len()).sum::<usize>(),
            )
        });
        let in_use = record.in_use();
        assert_eq!((in_use.cpus.len(), in_use.devices(GPU).len()), (cpus, gpus), "round {round}");
        assert!(inventory.shared(&record).numbers().any(|cpu| cpu == 0), "round {round}");
    }
}

#[test]
fn settings_of_plugins_reach_the_container() {
    let settings = json!({
        "envs": {"GPU": "a"}, "mounts": [{"container_path": "/lib/gpu", "host_path": "/opt/gpu", "read_only": true}],
        "devices": [{"container_path": "/dev/gpu", "host_path": "/dev/gpu0", "permissions": "rw"}],
        "annotations": {"x.y/gpu": "a"}, "cdi_devices": [{"name": "x.y/gpu=a"}],
    });
    let devices = json!({GPU: {"ids": ["a"], "settings": settings}});
    let assigned: Assignment = serde_json::from_value(json!({"cpus": "1-2", "devices": devices})).unwrap();
    assert_eq!(assigned.env().collect::<Vec<_>>(), [("GPU".to_owned(), "a".to_owned())]);
    let linux = cri::LinuxContainerConfig { resources: Some(Default::default()), ..Default::default() };
    let mut config = cri::ContainerConfig { linux: Some(linux), ..Default::default() };
    assigned.apply(&mut config);
    assert_eq!((config.mounts[0].host_path.as_str(), config.mounts[0].readonly), ("/opt/gpu", true));
    assert_eq!(
        (config.devices[0].host_path.as_str(), config.devices[0].permissions.as_str()),
        ("/dev/gpu0", "rw")
    );
    assert_eq!((config.annotations[GPU].as_str(), config.cdi_devices[0].name.as_str()), ("a", "x.y/gpu=a"));
    assert_eq!(config.linux.unwrap().resources.unwrap().cpuset_cpus, "1-2");
}

#[test]
fn devices_count_as_allocatable_before_the_node_object_has_them() {
    let (inventory, mut record) = (inventory(Alignment::None), record());
    assign(&inventory, &mut record, "u", json!({"containers": [container("c", 0, 2)]})).unwrap();
    let mut allocatable = Amounts::from([("cpu".to_owned(), 8000)]);
    record.cover(&mut allocatable);
    assert_eq!(allocatable, Amounts::from([("cpu".to_owned(), 8000), (GPU.to_owned(), 2)]));
}

#[test]
fn unusable_policies_name_the_flag() {
    let check = |change: fn(&mut Inventory)| {
        let mut inventory = inventory(Alignment::Restricted);
        change(&mut inventory);
        inventory.check()
    };
    assert_eq!(check(|_| {}), Ok(()));
    assert!(check(|i| i.reserved = CpuSet::default()).unwrap_err().contains("with --reserved-cpus"));
    assert!(check(|i| i.reserved = "7-9".parse().unwrap()).unwrap_err().contains("names 8-9, but"));
    let wide = |i: &mut Inventory| i.topology.processors.iter_mut().for_each(|p| p.node = p.cpu * 2);
    assert_eq!(check(wide), Ok(()), "eight nodes");
    let narrow = |i: &mut Inventory| i.topology_options.max_nodes = 1;
    assert!(check(narrow).unwrap_err().contains("set max-allowable-numa-nodes in"));
    let without_policy = |i: &mut Inventory| {
        i.cpu_policy = CpuPolicy::None;
        i.cpu_options.full_cores = true;
    };
    assert!(check(without_policy).unwrap_err().contains("needs --cpu-manager-policy static"));
    assert!(check(|i| i.memory = Some(MemoryTable::default())).unwrap_err().contains("--reserved-memory"));
}

#[test]
fn memory_comes_from_the_node_of_the_processors() {
    let (inventory, mut record) = (with_memory(inventory(Alignment::SingleNumaNode), &[0, 1]), record());
    let one = |cpus, memory| json!({"containers": [large("c", cpus, memory)]});
    let first = assign(&inventory, &mut record, "u1", one(4, 5)).unwrap();
    assert_eq!((first["c"].cpus.to_string().as_str(), first["c"].memory.nodes), ("4-7", 0b10));
    let mut config = cri::ContainerConfig {
        linux: Some(cri::LinuxContainerConfig { resources: Some(Default::default()), ..Default::default() }),
        ..Default::default()
    };
    first["c"].clone().apply(&mut config);
    assert_eq!(config.linux.unwrap().resources.unwrap().cpuset_mems, "1");
    assign(&inventory, &mut record, "u2", one(1, 6)).unwrap();
    // Free CPUs are on node 0 only, and enough memory on node 1.
    assert_eq!(assign(&inventory, &mut record, "u3", one(1, 4)).unwrap_err().reason, "TopologyAffinityError");
    let free = Inventory { alignment: Alignment::None, ..inventory };
    let third = assign(&free, &mut record, "u3", one(1, 4)).unwrap();
    assert_eq!((third["c"].cpus.to_string().as_str(), third["c"].memory.nodes), ("2", 0b10));
    let refused = assign(&free, &mut record, "u4", one(0, 4)).unwrap_err();
    let words = "Allocate failed due to [memorymanager] failed to get the default NUMA affinity";
    assert!(refused.message.starts_with(words), "{refused:?}");
}

#[test]
fn containers_of_a_pod_are_aligned_together_with_scope_pod() {
    let spec = json!({"containers": [large("a", 2, 4), large("b", 2, 5)]});
    let cpus = |scope| {
        let inventory = Inventory { scope, ..with_memory(inventory(Alignment::SingleNumaNode), &[0, 1]) };
        let assigned = assign(&inventory, &mut record(), "u", spec.clone()).unwrap();
        (assigned["a"].cpus.to_string(), assigned["b"].cpus.to_string(), assigned["b"].memory.nodes)
    };
    assert_eq!(cpus(Scope::Container), ("1-2".into(), "4-5".into(), 0b10));
    assert_eq!(cpus(Scope::Pod), ("4-5".into(), "6-7".into(), 0b10));
}

#[test]
fn containers_share_no_core_with_the_option_for_full_cores() {
    let mut inventory = inventory(Alignment::None);
    inventory.topology.processors.iter_mut().for_each(|p| p.core = p.cpu / 2 * 2);
    inventory.cpu_options.full_cores = true;
    let mut record = record();
    let one = |cpus| json!({"containers": [container("c", cpus, 0)]});
    let refused = assign(&inventory, &mut record, "u", one(3)).unwrap_err();
    assert_eq!(refused.reason, "SMTAlignmentError");
    assert_eq!(refused.message, "SMT Alignment Error: requested 3 cpus not multiple cpus per core = 2");
    let assigned = assign(&inventory, &mut record, "u", one(6)).unwrap();
    assert_eq!(assigned["c"].cpus.to_string(), "2-7", "1 shares its core with the reserved 0");
    let refused = assign(&inventory, &mut record, "v", one(2)).unwrap_err();
    assert!(refused.message.contains("available physical CPUs = 0, requested CPUs = 2"), "{refused:?}");
}

#[test]
fn strictly_reserved_processors_are_shared_only_if_no_other_is_left() {
    let (mut inventory, mut record) = (inventory(Alignment::None), record());
    assert_eq!(inventory.shared(&record).to_string(), "0-7");
    inventory.cpu_options.strict_reservation = true;
    assert_eq!(inventory.shared(&record).to_string(), "1-7");
    assign(&inventory, &mut record, "u", json!({"containers": [container("c", 7, 0)]})).unwrap();
    assert_eq!(inventory.shared(&record).to_string(), "0");
}

#[test]
fn memory_of_nodes_that_are_gone_is_forgotten() {
    let (before, mut record) = (with_memory(inventory(Alignment::None), &[0, 1]), record());
    for uid in ["u1", "u2"] {
        assign(&before, &mut record, uid, json!({"containers": [large("c", 1, 6)]})).unwrap();
    }
    let text = serde_json::to_string(&record).unwrap();
    let mut after: AssignmentRecord = serde_json::from_str(&text).unwrap();
    before.adopt(&mut after);
    assert_eq!(after.pods, record.pods);
    with_memory(inventory(Alignment::None), &[1]).adopt(&mut after);
    let nodes: Vec<NodeMask> = after.pods.values().map(|pod| pod["c"].memory.nodes).collect();
    assert_eq!(nodes, [0, 0b10]);
    // The format before memory was assigned.
    let old: Assignment = serde_json::from_value(json!({"cpus": "1", "devices": {}})).unwrap();
    assert_eq!(old.memory, AssignedMemory::default());
}

#[test]
fn pods_never_have_more_memory_than_their_nodes() {
    for scope in [Scope::Container, Scope::Pod] {
        let inventory = Inventory { scope, ..with_memory(inventory(Alignment::BestEffort), &[0, 1, 3, 4]) };
        let (mut record, mut below) = (record(), random_numbers(23));
        for round in 0..500 {
            let uid = below(6).to_string();
            if record.pods.remove(&uid).is_none() {
                let mut size = || 1 + below(12);
                let spec = json!({
                    "initContainers": [large("i", 0, size()), large("j", 0, size())],
                    "containers": [large("c", 1, size()), large("d", 0, size())],
                });
                let _ = assign(&inventory, &mut record, &uid, spec);
            }
            let mut groups: BTreeMap<NodeMask, u64> = BTreeMap::new();
            for one in record.pods.values().flat_map(BTreeMap::values) {
                *groups.entry(one.memory.nodes).or_default() += one.memory.sizes.values().sum::<u64>();
            }
            let (mut all, mut count) = (0, 0);
            for (nodes, used) in groups {
                assert!(used <= u64::from(nodes.count_ones()) * (9 << 20), "round {round}: {record:?}");
                (all, count) = (all | nodes, count + nodes.count_ones());
            }
            assert_eq!(all.count_ones(), count, "round {round}: groups overlap: {record:?}");
        }
    }
}
