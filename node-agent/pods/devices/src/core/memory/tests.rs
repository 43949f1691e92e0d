use super::*;
use serde_json::json;
use skep_testing::random_numbers;

const HUGE: &str = "hugepages-2Mi";

fn sizes(memory: u64, huge: u64) -> Sizes {
    let all = [(MEMORY, memory), (HUGE, huge)].into_iter().filter(|(_, size)| *size > 0);
    all.map(|(kind, size)| (kind.to_owned(), size)).collect()
}

/// NUMA nodes with so much normal memory and so many huge pages; everything is in bytes.
fn table(nodes: &[(u32, u64, u64)]) -> MemoryTable {
    let machine = nodes.iter().map(|(node, memory, huge)| (*node, sizes(memory + huge, *huge)));
    MemoryTable::new(machine.collect(), &ReservedMemory::default()).unwrap()
}

fn assigned(nodes: NodeMask, memory: u64) -> AssignedMemory {
    AssignedMemory { nodes, sizes: sizes(memory, 0) }
}

fn sufficient(table: &MemoryTable, memory: u64, used: &[&AssignedMemory]) -> Vec<NodeMask> {
    table.hints(&sizes(memory, 0), used, &[]).unwrap().sufficient.into_iter().collect()
}

#[test]
fn reservations_are_read_with_and_without_semicolons() {
    let expected = BTreeMap::from([(0, sizes(1 << 30, 4 << 20)), (1, sizes(2 << 30, 0))]);
    for text in
        ["0:memory=1Gi,hugepages-2Mi=4Mi;1:memory=2Gi", "0:memory=1Gi,0:hugepages-2Mi=4Mi, 1:memory=2Gi"]
    {
        let reserved: ReservedMemory = text.parse().unwrap();
        assert_eq!(reserved.0, expected, "{text}");
        assert_eq!(reserved.total(), sizes(3 << 30, 4 << 20));
    }
    for bad in
        ["memory=1Gi", "0:memory", "x:memory=1Gi", "0:cpu=1", "0:memory=0", "0:memory=-1", "0:memory=x"]
    {
        assert!(bad.parse::<ReservedMemory>().unwrap_err().contains("such as 0:memory=1Gi"), "{bad}");
    }
    assert!("0:memory=1,0:memory=1".parse::<ReservedMemory>().unwrap_err().contains("name it once"));
}

#[test]
fn reserved_memory_and_huge_pages_are_not_free() {
    let machine = || BTreeMap::from([(0, sizes(10, 4)), (2, sizes(10, 0)), (3, Sizes::new())]);
    let table = |reserved: &str| MemoryTable::new(machine(), &reserved.parse().unwrap());
    let blocks = table("0:memory=1,2:memory=10").unwrap();
    assert_eq!(blocks.blocks().collect::<Vec<_>>(), [(0, HUGE, 4), (0, MEMORY, 5)]);
    assert_eq!(blocks.nodes(), 0b101, "node 3 has no memory");
    assert!(table("3:memory=1").unwrap_err().contains("has memory on 0,2"));
    assert!(table("0:memory=7").unwrap_err().ends_with("which has 6"));
    assert!(table("2:hugepages-1Gi=1").unwrap_err().ends_with("which has 0"));
}

#[test]
fn containers_get_memory_of_as_few_nodes_as_possible() {
    // The machine has no node 1.
    let table = table(&[(0, 10, 0), (2, 10, 2), (3, 20, 0)]);
    let hints = table.hints(&sizes(12, 0), &[], &[]).unwrap();
    assert_eq!((hints.least, table.choose(&hints, ANY)), (1, Ok(0b1000)));
    let huge = table.hints(&sizes(1, 2), &[], &[]).unwrap();
    assert_eq!(table.choose(&huge, ANY), Ok(0b0100), "only node 2 has huge pages");
    let large = table.hints(&sizes(25, 0), &[], &[]).unwrap();
    assert_eq!((large.least, table.choose(&large, 0b0001)), (2, Ok(0b1001)));
    assert_eq!(table.hints(&Sizes::new(), &[], &[]), None);
    let missing = table.hints(&sizes(41, 0), &[], &[]).unwrap();
    assert!(table.choose(&missing, ANY).unwrap_err().contains("no NUMA nodes with enough memory"));
}

#[test]
fn preferred_nodes_without_memory_do_not_reject_a_container() {
    let table = table(&[(0, 10, 0), (1, 0, 0)]);
    let hints = table.hints(&sizes(5, 0), &[], &[]).unwrap();
    assert_eq!(table.choose(&hints, 0b10), Ok(0b01));
    assert_eq!(table.choose(&hints, 0b11), Ok(0b01));
}

#[test]
fn nodes_for_one_container_are_not_used_with_others_for_a_second() {
    let table = table(&[(0, 10, 0), (1, 10, 0), (2, 10, 0), (3, 10, 0)]);
    let single = assigned(0b0001, 1);
    assert_eq!(sufficient(&table, 15, &[&single]), [0b0110, 0b1010, 0b1100, 0b1110]);
    let pair = assigned(0b0011, 15);
    assert_eq!(sufficient(&table, 5, &[&pair]), [0b0011, 0b0100, 0b1000, 0b1100]);
    assert_eq!(sufficient(&table, 6, &[&pair]), [0b0100, 0b1000, 0b1100]);
}

#[test]
fn memory_of_ended_containers_is_taken_over() {
    let table = table(&[(0, 10, 0), (1, 10, 0)]);
    let mut init = assigned(0b01, 8);
    let hints = table.hints(&sizes(6, 0), &[], &[&init]).unwrap();
    assert!(hints.sufficient.contains(&0b01));
    let next = assigned(0b01, 6);
    next.take_over([&mut init].into_iter());
    assert_eq!(init, AssignedMemory { nodes: 0b01, sizes: BTreeMap::from([(MEMORY.to_owned(), 2)]) });
    assigned(0b10, 6).take_over([&mut init].into_iter());
    assert_eq!(init.sizes[MEMORY], 2, "that is another node");
}

#[test]
fn only_guaranteed_containers_have_memory_of_certain_nodes() {
    let of = |cpu_request: &str, pod: serde_json::Value| {
        let limits = json!({"cpu": "1", "memory": "1Gi", "hugepages-2Mi": "4Mi", "x.y/gpu": "1"});
        let requests = json!({"cpu": cpu_request, "memory": "1Gi", "hugepages-2Mi": "4Mi", "x.y/gpu": "1"});
        let container = json!({"name": "c", "resources": {"limits": limits, "requests": requests}});
        let spec: PodSpec =
            serde_json::from_value(json!({"containers": [container], "resources": pod})).unwrap();
        requested(&spec, &spec.containers[0])
    };
    assert_eq!(of("1", json!({"limits": {}})), sizes(1 << 30, 4 << 20));
    assert_eq!(of("500m", json!({})), Sizes::new(), "the pod is Burstable");
    let whole = json!({"limits": {"cpu": "2", "memory": "2Gi"}, "requests": {"cpu": "2", "memory": "2Gi"}});
    assert_eq!(of("1", whole), Sizes::new(), "the memory belongs to the whole pod");
}

#[test]
fn no_node_has_more_containers_than_memory() {
    for nodes in
        [vec![(0, 10, 0), (1, 10, 0)], vec![(0, 10, 0), (2, 5, 0), (3, 0, 0), (5, 20, 0), (6, 10, 0)]]
    {
        let table = table(&nodes);
        let mut below = random_numbers(17);
        let mut running: Vec<AssignedMemory> = Vec::new();
        for round in 0..500 {
            let size = u64::from(1 + below(25));
            let hints = table.hints(&sizes(size, 0), &running.iter().collect::<Vec<_>>(), &[]).unwrap();
            match table.choose(&hints, ANY) {
                Ok(nodes) => running.push(assigned(nodes, size)),
                Err(_) if running.is_empty() => assert!(hints.least == 0, "{size} fit on the empty machine"),
                Err(_) => drop(running.swap_remove(below(running.len() as u32) as usize)),
            }
            for (node, ..) in &nodes {
                let groups: Vec<_> = running.iter().filter(|one| one.nodes & node_bit(*node) != 0).collect();
                let Some(first) = groups.first() else { continue };
                assert!(groups.iter().all(|one| one.nodes == first.nodes), "round {round}: {running:?}");
                let used: u64 = groups.iter().map(|one| one.sizes[MEMORY]).sum();
                let own = nodes.iter().filter(|(node, ..)| node_bit(*node) & first.nodes != 0);
                assert!(used <= own.map(|(_, memory, _)| memory).sum::<u64>(), "round {round}: {running:?}");
            }
        }
        running.clear();
        assert_eq!(sufficient(&table, 10, &[]).first(), Some(&0b1), "everything is free again");
    }
}
