//! The addresses in the status of a pod.

use super::*;

#[test]
fn pod_has_one_address_of_each_family() {
    for (reported, expected) in [
        ("", ""),
        ("2001:db8::7", "2001:db8::7"),
        ("192.0.2.7,192.0.2.8", "192.0.2.7"),
        ("2001:db8::7,2001:db8::8,192.0.2.7", "192.0.2.7,2001:db8::7"),
    ] {
        let all: Vec<String> = reported.split(',').map(str::to_owned).collect();
        assert_eq!(pod_ips(&all).join(","), expected);
    }
}

#[test]
fn pod_in_the_host_network_follows_the_addresses_of_its_node_until_it_ends() {
    let mut world = World::with_sandbox(json!({"hostNetwork": true, "restartPolicy": "Never"}));
    let reported = |world: &mut World, host: &str| {
        world.host = host.split(',').map(str::to_owned).collect();
        world.step().status.pod_ips.unwrap().into_iter().map(|one| one.ip).collect::<Vec<_>>().join(",")
    };
    world.put("c", 0, State::Running, 0);
    for host in ["192.0.2.1", "192.0.2.1,2001:db8::1", "192.0.2.2"] {
        assert_eq!(reported(&mut world, host), host);
    }
    world.put("c", 0, State::Exited, 0);
    assert_eq!(phase(&world.step()), "Succeeded");
    assert_eq!(reported(&mut world, "192.0.2.3"), "192.0.2.2");
}
