//! Rules of Docker, ufw and firewalld, and their effect on a node. They were recorded from the programs of Debian 12, with
//! `iptables-save` and `nft -jt list ruleset`.

use super::*;

const DNS: Port = Port { name: "DNS of pods", protocol: "udp", port: 10_053 };
const SSH: Port = Port { name: "SSH", protocol: "tcp", port: 22 };

fn machine() -> Machine<'static> {
    Machine {
        uplink: "eth0",
        address: "192.0.2.10".parse().unwrap(),
        pods: "10.244.0.0/16".parse().unwrap(),
        from_pods: &[DNS],
        from_machines: &[SSH],
    }
}

/// A connection from a pod to an external address.
fn outward() -> Flow {
    let [out, _] = machine().forwarded();
    out
}

/// A connection from a pod to the node's DNS server.
fn dns() -> Flow {
    machine().received().remove(0)
}

fn iptables(text: &str) -> Rules {
    Rules::parse("", text)
}

fn nftables(items: serde_json::Value) -> Rules {
    Rules::parse(&serde_json::json!({ "nftables": items }).to_string(), "")
}

/// Docker 20.10.24 after its start.
const DOCKER: &str = include_str!("fixtures/docker.txt");
/// ufw 0.36.2 after `ufw allow 22/tcp` and `ufw allow in on eth1`.
const UFW: &str = include_str!("fixtures/ufw.txt");
/// firewalld 1.3.3 as installed.
const FIREWALLD: &str = include_str!("fixtures/firewalld.json");
/// The same with 10.244.0.0/16 in the zone `trusted`, and with eth0 and port 10250 in the zone `public`.
const FIREWALLD_OPENED: &str = include_str!("fixtures/firewalld-opened.json");

#[test]
fn docker_drops_traffic_of_pods() {
    let rules = iptables(DOCKER);
    let text = rules.explain_drop(&outward()).unwrap();
    assert_eq!(
        text,
        "traffic of pods is blocked by the host's firewall (policy drop, chain FORWARD of table ip filter): \
         accept packets from 10.244.0.0/16 there"
    );
    assert_eq!(rules.explain_drop(&dns()), None);
    // Rules of the administrator are respected.
    let allowed = DOCKER.replace(
        "-A DOCKER-USER -j RETURN",
        "-A DOCKER-USER -s 10.244.0.0/16 -m comment --comment \"pods go out\" -j ACCEPT",
    );
    assert_eq!(iptables(&allowed).explain_drop(&outward()), None);
    assert!(iptables(&allowed.replace("10.244.0.0/16", "10.42.0.0/16")).explain_drop(&outward()).is_some());
}

#[test]
fn ufw_drops_dns_queries_to_the_node() {
    let rules = iptables(UFW);
    let text = rules.explain_drop(&dns()).unwrap();
    assert!(text.ends_with("run `ufw allow from 10.244.0.0/16`"), "{text}");
    assert!(rules.explain_drop(&outward()).unwrap().ends_with("run `ufw route allow from 10.244.0.0/16`"));
    assert_eq!(rules.explain_drop(&machine().received()[1]), None, "SSH is allowed");
}

#[test]
fn firewalld_rejects_pods_without_a_zone() {
    let rules = Rules::parse(FIREWALLD, "");
    let agent = Flow { port: 10_250, ..machine().received().remove(1) };
    for (flow, chain) in [(outward(), "filter_FWD_public"), (dns(), "filter_IN_public")] {
        let text = rules.explain_drop(&flow).unwrap();
        assert!(text.contains(&format!("`reject`, chain {chain} of table inet firewalld)")), "{text}");
        assert!(
            text.contains("firewall-cmd --permanent --zone=trusted --add-source=10.244.0.0/16"),
            "{text}"
        );
    }
    assert!(rules.explain_drop(&agent).is_some());
    assert_eq!(rules.explain_drop(&machine().received()[1]), None, "SSH is allowed");
    let rules = Rules::parse(FIREWALLD_OPENED, "");
    assert_eq!([outward(), dns(), agent.clone()].map(|flow| rules.explain_drop(&flow)), [None, None, None]);
    assert!(rules.explain_drop(&Flow { port: 6443, ..agent }).is_some());
}

#[test]
fn nft_output_is_parsed() {
    let has_nft = Command::new("nft").arg("--version").output().is_ok();
    if skep_testing::skip::unless_root() || skep_testing::skip::unless(has_nft, "nft") {
        return;
    }
    let thread = std::thread::spawn(|| {
        nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
        let nft = |command: &str| assert!(Command::new("nft").arg(command).status().unwrap().success());
        nft("add table inet t");
        nft("add chain inet t c { type filter hook input priority 0; policy drop; }");
        assert!(Rules::read().explain_drop(&dns()).is_some());
        for other in [
            "meta nfproto ipv6 accept",
            "ip6 saddr != fe80::/10 accept",
            "icmp type echo-request accept",
            "sctp dport 10053 accept",
            "exthdr frag exists accept",
            "meta pkttype host limit rate 3/minute log",
        ] {
            nft(&format!("add rule inet t c {other}"));
            assert!(Rules::read().explain_drop(&dns()).is_some(), "{other}");
        }
        nft("add rule inet t c udp dport > 1024 accept");
        assert!(Rules::read().explain_doubt(&[dns()]).is_some());
        nft("flush chain inet t c");
        nft("add rule inet t c ct state new meta l4proto { tcp, udp } fib daddr type local accept");
        assert_eq!(Rules::read().explain_drop(&dns()), None);
    });
    thread.join().unwrap();
}

#[test]
fn recorded_firewalls_leave_no_doubt() {
    let flows = [&machine().forwarded()[..], &machine().received()].concat();
    for (nftables, iptables) in [("", DOCKER), ("", UFW), (FIREWALLD, ""), (FIREWALLD_OPENED, "")] {
        assert_eq!(Rules::parse(nftables, iptables).explain_doubt(&flows), None);
    }
}

#[test]
fn unknown_conditions_give_a_warning_where_a_chain_can_drop() {
    let doubt = |policy: &str, rule: &str| {
        let rules = iptables(&format!(
            "*filter\n:INPUT {policy}\n-A INPUT -m set --match-set a src -j {rule}\nCOMMIT\n"
        ));
        rules.explain_doubt(&machine().received())
    };
    assert_eq!(
        doubt("DROP", "ACCEPT").unwrap(),
        "the host's firewall may block DNS of pods (UDP port 10053); SSH (TCP port 22), depending on a condition that Skep cannot \
         evaluate (rule `-m set --match-set a src -j ACCEPT`, chain INPUT of table ip filter): if it does, accept packets \
         from 10.244.0.0/16 there"
    );
    assert!(doubt("ACCEPT", "DROP").is_some());
    assert_eq!([doubt("ACCEPT", "ACCEPT"), doubt("DROP", "DROP")], [None, None], "the result is certain");
}

#[test]
fn input_rules_depend_on_the_interface() {
    let agent = [Port { name: "logs", protocol: "tcp", port: 10_250 }];
    for (text, own) in [(UFW, "eth1"), (include_str!("fixtures/tailscale.txt"), "tailscale0")] {
        let is_blocked = |uplink| {
            let machine =
                Machine { uplink, address: [100, 64, 0, 10].into(), from_machines: &agent, ..machine() };
            iptables(text).explain_drop(&machine.received()[1]).is_some()
        };
        assert!(is_blocked("eth0") && !is_blocked(own), "{own}");
    }
}

#[test]
fn nft_verdict_maps_are_evaluated_and_unknown_matches_leave_doubt() {
    use serde_json::json;
    let with = |expr| {
        nftables(json!([
            {"chain": {"family": "ip", "table": "f", "name": "c", "type": "filter", "hook": "forward", "policy": "drop"}},
            {"rule": {"family": "ip", "table": "f", "chain": "c", "handle": 2, "expr": expr}},
        ]))
    };
    let states = |new: &str| json!([{"vmap": {"key": {"ct": {"key": "state"}}, "data": {"set": [["established", {"accept": null}], ["new", {new: null}]]}}}]);
    assert_eq!(with(states("accept")).explain_drop(&outward()), None);
    assert!(with(states("drop")).explain_drop(&outward()).unwrap().contains("rule with handle 2 `drop`"));
    assert!(with(json!([])).explain_drop(&outward()).unwrap().contains("policy drop"));
    for unknown in [
        json!([{"xt": {"type": "match", "name": "set"}}, {"accept": null}]),
        json!([{"match": {"op": "==", "left": {"payload": {"protocol": "ip", "field": "saddr"}}, "right": "@friends"}}, {"accept": null}]),
        json!([{"vmap": {"key": {"meta": {"key": "iifname"}}, "data": "@zones"}}]),
        json!([{"xt": null}]),
    ] {
        assert_eq!(with(unknown.clone()).explain_drop(&outward()), None, "{unknown}");
        assert!(with(unknown.clone()).explain_doubt(&[outward()]).is_some(), "{unknown}");
    }
}
