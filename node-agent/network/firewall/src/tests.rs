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
pub(super) fn dns() -> Flow {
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
/// Version 2.3 with the pods and the nodes in the zone `trusted`, and Skep's empty policy.
const FIREWALLD_2: &str = include_str!("fixtures/firewalld-2.json");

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
    let has_nft = programs::program("nft").arg("--version").output().is_ok();
    if skep_testing::skip::unless_root() || skep_testing::skip::unless(has_nft, "nft") {
        return;
    }
    let thread = std::thread::spawn(|| {
        nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
        let nft = |command: &str| assert!(programs::program("nft").arg(command).status().unwrap().success());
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
    let flows = [&machine().forwarded()[..], &machine().received(), &machine().sent(&[SSH])].concat();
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

fn pods() -> [ipnet::IpNet; 2] {
    ["10.244.0.0/16", "fd00:10:244::/56"].map(|cidr| cidr.parse().unwrap())
}

/// Whether rules are bypassed, and what is beside the refusal.
fn bypass(rules: &Rules) -> (bool, String) {
    let uplinks = ["eth0", "docker0"].map(str::to_owned);
    match rules.refusal(&pods(), &uplinks, &[]) {
        Some(Refusal::Alone(_)) => (true, String::new()),
        Some(Refusal::Beside(other)) => (false, other),
        None => (false, String::new()),
    }
}

/// A table with all base chains, and the chain `DENY`, which drops everything.
fn table(name: &str, rules: &str) -> String {
    let chains = ":PREROUTING ACCEPT\n:INPUT ACCEPT\n:FORWARD ACCEPT\n:OUTPUT ACCEPT\n:POSTROUTING ACCEPT";
    format!("*{name}\n{chains}\n:DENY -\n-A DENY -j DROP\n{rules}\nCOMMIT\n")
}

#[test]
fn firewalls_as_installed_are_bypassed_without_a_problem() {
    // A model of the rules that Docker 28 adds.
    let newer = DOCKER.replacen("COMMIT", "-A DOCKER ! -i docker0 -o docker0 -j DROP\nCOMMIT", 1)
        + &table("raw", "-A PREROUTING -d 172.17.0.2/32 ! -i docker0 -j DROP");
    for (nftables, iptables) in [
        ("", DOCKER),
        ("", &newer),
        ("", UFW),
        (FIREWALLD, ""),
        (FIREWALLD_OPENED, DOCKER),
        (FIREWALLD_OPENED, ""),
        (FIREWALLD_2, ""),
    ] {
        assert_eq!(bypass(&Rules::parse(nftables, iptables)), (true, String::new()));
    }
}

#[test]
fn a_ban_in_firewalld_2_applies_beside_the_entries_of_the_policy() {
    let ban = serde_json::json!({"rule": {"family": "inet", "table": "firewalld", "chain": "filter_FWD_public_deny", "handle": 999,
        "expr": [{"match": {"op": "==", "left": {"payload": {"protocol": "ip", "field": "saddr"}}, "right": "203.0.113.9"}}, {"drop": null}]}});
    let mut listed: serde_json::Value = serde_json::from_str(FIREWALLD_2).unwrap();
    listed["nftables"].as_array_mut().unwrap().push(ban);
    let (rules, uplinks) = (Rules::parse(&listed.to_string(), ""), ["eth0".to_owned()]);
    assert!(matches!(bypass(&rules), (false, rule) if rule.contains("handle 999")));
    let acceptance = rules.acceptance(&pods(), &uplinks);
    assert_eq!((acceptance.obstacles.len(), acceptance.ends("inet firewalld").len()), (0, 4));
    assert_eq!(rules.keep(&acceptance), [], "`nft` does not change this table");
    assert_eq!(rules.explain_forwarded(&acceptance, &pods(), &uplinks), Findings::default());
}

#[test]
fn other_rules_cause_no_bypass_and_end_one() {
    let accepting = "-A FORWARD -s 10.244.0.0/16 -j ACCEPT\n-A FORWARD -d 10.244.0.0/16 -j ACCEPT";
    for (chain, rule) in [
        ("PREROUTING", "-s 198.51.100.0/24 -j DROP"),
        ("PREROUTING", "-m set --match-set bans src -j DROP"),
        ("PREROUTING", "-j DROP"),
        ("FORWARD", "-s 10.0.0.0/8 -j REJECT"),
        ("FORWARD", "-i eth0 -j DROP"),
        ("FORWARD", "-p tcp -j DENY"),
        ("FORWARD", "-p tcp -g DENY"),
        ("FORWARD", "-j NFQUEUE --queue-num 1"),
        ("POSTROUTING", "-d 192.0.2.9/32 -j DROP"),
        ("POSTROUTING", "-s 10.244.0.0/16 -o wg0 -j MASQUERADE"),
        ("PREROUTING", "-j MARK --set-mark 4"),
        ("FORWARD", "-p tcp -j LOG"),
    ] {
        let own =
            table("mangle", &format!(":FORWARD DROP\n-A {chain} {rule}\n{accepting}\n-A FORWARD -j DENY"));
        assert!(!bypass(&iptables(&own)).0, "{rule}");
        let (is_bypassed, problems) = bypass(&iptables(&(own + DOCKER)));
        assert!(!is_bypassed && problems.contains(rule), "{rule}: {problems}");
    }
    let only_https = table("mangle", ":FORWARD DROP\n-A FORWARD -p tcp --dport 443 -j ACCEPT") + DOCKER;
    assert_eq!(
        bypass(&iptables(&only_https)),
        (false, "policy drop, chain FORWARD of table ip mangle".to_owned())
    );
    for (stock, chain) in [(DOCKER, "DOCKER-USER"), (UFW, "ufw-user-forward")] {
        let rule = "-d 203.0.113.9/32 -j DROP";
        let other = format!("rule `{rule}`, chain {chain} of table ip filter");
        assert_eq!(bypass(&with_first(stock, chain, rule)), (false, other));
    }
}

#[test]
fn rules_that_are_not_read_end_a_bypass() {
    let early = serde_json::json!({"nftables": [
        {"chain": {"family": "netdev", "table": "t", "name": "c", "hook": "ingress", "policy": "accept"}},
        {"rule": {"family": "netdev", "table": "t", "chain": "c", "handle": 2, "expr": [{"drop": null}]}},
    ]});
    assert_eq!(
        bypass(&Rules::parse(&early.to_string(), DOCKER)),
        (false, "chain c of table netdev t".to_owned())
    );
    assert!(bypass(&Rules::parse("{\"nftables\": [", DOCKER)).1.contains("fail to list"));
    let used = [ChainName { table: "ip raw".to_owned(), chain: "PREROUTING".to_owned() }];
    let refusal = iptables(DOCKER).refusal(&pods(), &["eth0".to_owned()], &used);
    assert_eq!(refusal, Some(Refusal::Beside(used[0].to_string())));
}

#[test]
fn tailscale_causes_no_problem_and_its_snat_is_named() {
    let uplinks = ["eth0", "tailscale0"].map(str::to_owned);
    for policy in ["FORWARD ACCEPT", "FORWARD DROP"] {
        for has_snat in [true, false] {
            let text = include_str!("fixtures/tailscale.txt").replace("FORWARD ACCEPT", policy);
            let rules = iptables(
                &text
                    .lines()
                    .filter(|line| has_snat || !line.contains("MASQ"))
                    .collect::<Vec<_>>()
                    .join("\n"),
            );
            let found = rules.explain_forwarded(&rules.acceptance(&pods(), &uplinks), &pods(), &uplinks);
            assert!(found.problems.is_empty(), "{found:?}");
            let advice: Vec<bool> =
                found.warnings.iter().map(|one| one.contains("--snat-subnet-routes=false")).collect();
            assert_eq!(advice, Vec::from_iter(has_snat.then_some(true)), "{found:?}");
        }
    }
    let docker = iptables(DOCKER);
    assert_eq!(
        docker.explain_forwarded(&docker.acceptance(&pods(), &uplinks), &pods(), &uplinks),
        Findings::default()
    );
}

#[test]
fn rules_for_node_ports_are_named_as_ineffective() {
    let ports = [ServicePorts {
        address: machine().address.into(),
        protocol: None,
        ports: (30_000, 32_767),
        may_keep_port: false,
    }];
    for (rule, is_named) in [
        ("-p tcp -m tcp --dport 30080 -j DROP", true),
        ("-p udp -m multiport --dports 53,20000:40000 -j DENY", true),
        ("-s 203.0.113.9/32 -d 192.0.2.10/32 -j DROP", true),
        ("-s 203.0.113.9/32 -j DROP", false),
        ("-p tcp -m tcp --dport 22 -j DROP", false),
        ("-p tcp -m tcp --dport 30080 -j ACCEPT", false),
    ] {
        let problems = iptables(&table("raw", &format!("-A PREROUTING {rule}"))).explain_ineffective(&ports);
        assert_eq!(problems.concat().contains(rule), is_named, "{rule}");
        for chain in ["INPUT", "FORWARD", "POSTROUTING"] {
            let rules = iptables(&table("mangle", &format!("-A {chain} {rule}")));
            let names = |may_keep_port| {
                rules
                    .explain_ineffective(&[ServicePorts { may_keep_port, ..ports[0] }])
                    .concat()
                    .contains(rule)
            };
            let is_named = is_named && rule.contains("--dport");
            assert_eq!([false, true].map(names), [is_named, is_named && chain == "INPUT"], "{chain} {rule}");
        }
    }
    for (stock, chain) in [(UFW, "ufw-user-input"), (DOCKER, "DOCKER-USER")] {
        for port in ["--dport", "-m conntrack --ctorigdstport"] {
            let rules = with_first(stock, chain, &format!("-p tcp {port} 30080 -j DROP"));
            assert!(rules.explain_ineffective(&ports)[0].contains(chain));
        }
    }
    let all = [ServicePorts { ports: (1, u16::MAX), ..ports[0] }];
    for (nftables, iptables) in [("", DOCKER), ("", UFW), (FIREWALLD, ""), (FIREWALLD_OPENED, "")] {
        assert_eq!(Rules::parse(nftables, iptables).explain_ineffective(&all).concat(), "");
    }
}

/// Recorded rules with one more at the start of a chain of the table `filter`.
fn with_first(stock: &str, chain: &str, rule: &str) -> Rules {
    iptables(&stock.replacen("-A FORWARD", &format!("-A {chain} {rule}\n-A FORWARD"), 1))
}

#[test]
fn the_default_verdict_of_an_allow_list_for_pods_applies() {
    for (rule, applies) in [
        ("-s 10.244.0.0/16 -p tcp --dport 443 -j ACCEPT", true),
        ("-s 10.244.1.0/24 -j ACCEPT", true),
        ("-d 10.244.0.0/16 -p tcp --dport 80 -j ACCEPT", true),
        ("-i skep+ -d 192.0.2.0/24 -j ACCEPT", true),
        ("-s 10.244.0.0/16 -j OWN\n:OWN -\n-A OWN -p udp -j ACCEPT", true),
        ("-j OWN\n:OWN -\n-A OWN -i skep+ -p udp -j RETURN\n-A OWN -j DROP", true),
        ("-s 10.244.0.0/16 -j ACCEPT", false),
        ("-d 10.244.0.0/16 -j ACCEPT", false),
        ("-i skep+ -j ACCEPT", false),
        ("-i skep-vxlan -j ACCEPT", false),
        ("-s 10.8.0.0/24 -p tcp -j ACCEPT", false),
    ] {
        for (stock, chain) in [(DOCKER, "FORWARD"), (DOCKER, "DOCKER-USER"), (UFW, "ufw-user-forward")] {
            let rules = with_first(stock, chain, rule);
            assert_eq!(bypass(&rules).0, !applies, "{chain} {rule}");
            let (pods, uplinks) = (&pods()[..1], ["eth0".to_owned()]);
            let refusals = rules.refusals(pods, &uplinks);
            assert_eq!(refusals.iter().all(|one| one.rule != "policy drop"), applies, "{chain} {rule}");
            // None of these lists admits all packets between pods.
            let found = rules.explain_forwarded(&rules.acceptance(pods, &uplinks), pods, &uplinks);
            assert_eq!(found.problems.is_empty(), !applies, "{chain} {rule}: {found:?}");
        }
    }
    // The zone `trusted` also has the other nodes, as `skep check` advises.
    let mut advised = Rules::parse(FIREWALLD_OPENED, "");
    let mut nodes = Rules::parse(&FIREWALLD_OPENED.replace("10.244.0.0", "192.168.0.0"), "");
    let [zones, more] = [&mut advised, &mut nodes]
        .map(|rules| rules.chain_mut("inet firewalld", "filter_FORWARD_ZONES").unwrap());
    zones.rules.insert(0, more.rules.remove(0));
    assert_eq!(bypass(&advised), (true, String::new()));
}

#[test]
fn rules_of_iptables_nft_are_shown_with_their_conditions() {
    let listed = serde_json::json!({"nftables": [
        {"chain": {"family": "ip", "table": "filter", "name": "INPUT", "hook": "input", "policy": "accept"}},
        {"rule": {"family": "ip", "table": "filter", "chain": "INPUT", "handle": 4, "expr": [
            {"match": {"op": "==", "left": {"meta": {"key": "l4proto"}}, "right": "udp"}}, {"drop": null}]}},
    ]});
    for (saved, shown) in [("-p udp -j DROP", "rule `-p udp -j DROP`"), ("-j DROP", "rule with handle 4")] {
        let rules = Rules::parse(&listed.to_string(), &table("filter", &format!("-A INPUT {saved}")));
        assert!(rules.explain_drop(&dns()).unwrap().contains(shown), "{saved}");
    }
}

#[test]
fn one_rule_is_one_problem_with_all_remedies() {
    assert_eq!(
        iptables(&table("filter", "-A INPUT -j REJECT")).explain_drops(&machine().received()),
        [
            "DNS of pods (UDP port 10053); SSH (TCP port 22) are blocked by the host's firewall (rule `-j REJECT`, chain INPUT of table \
          ip filter): accept packets from 10.244.0.0/16 there, and accept packets from ADDRESS of each other node there"
        ]
    );
}

#[test]
fn drops_of_the_hosts_own_packets_are_found() {
    let blocked = |rules: &str| -> Vec<String> {
        let rules = iptables(rules);
        machine().sent(&[SSH]).iter().filter_map(|flow| rules.explain_drop(flow)).collect()
    };
    for (rules, count) in [
        (":OUTPUT DROP", 4),
        (":OUTPUT DROP\n-A OUTPUT -d 224.0.0.0/4 -j ACCEPT", 4),
        (":OUTPUT DROP\n-A OUTPUT -d 192.0.2.11 -j ACCEPT\n-A OUTPUT -o skep+ -j ACCEPT", 0),
        ("-A POSTROUTING -d 10.0.0.0/8 -j DROP", 2),
        ("-A OUTPUT -p tcp --dport 22 -j DROP", 1),
        ("-A OUTPUT -p tcp --dport 25 -j DROP", 0),
    ] {
        assert_eq!(blocked(&table("mangle", rules)).len(), count, "{rules}");
    }
    assert!(blocked(UFW).is_empty() && blocked(DOCKER).is_empty());
    let denying = UFW.replace(":OUTPUT ACCEPT", ":OUTPUT DROP").replace("-A OUTPUT -j ufw-track-output", "");
    assert!(blocked(&denying)[0].ends_with("run `ufw allow out to 10.244.0.0/16`"));
}

#[test]
fn traffic_that_is_open_to_some_addresses_is_not_blocked() {
    let ssh = &machine().received()[1..];
    for (rule, is_open) in [
        ("-s 192.0.2.11/32 -p tcp --dport 22 -j ACCEPT", true),
        ("! -s 203.0.113.0/24 -j DROP\n-A INPUT -j ACCEPT", true),
        ("-s 192.0.2.11/32 -p tcp --dport 23 -j ACCEPT", false),
        ("-s 10.244.0.0/16 -j ACCEPT", false),
        ("-s 127.0.0.0/8 -j ACCEPT", false),
    ] {
        let rules = iptables(&table("filter", &format!(":INPUT DROP\n-A INPUT {rule}")));
        assert_eq!(
            (rules.explain_drop(&ssh[0]).is_none(), rules.explain_doubt(ssh)),
            (is_open, None),
            "{rule}"
        );
    }
    for address in OUTSIDE {
        let rules = iptables(&table(
            "raw",
            &format!("-A PREROUTING -s {address} -j DROP\n-A PREROUTING -d {address} -j DROP"),
        ));
        assert_eq!(machine().forwarded().map(|flow| rules.explain_drop(&flow)), [None, None]);
    }
}

#[test]
fn an_item_in_an_unknown_form_hides_no_other_rule() {
    let rules = nftables(serde_json::json!([
        {"chain": {"family": "ip", "table": "t", "name": "c", "hook": "input", "policy": "accept"}},
        {"chain": {"family": "ip", "table": "t", "name": ["d"]}},
        {"rule": {"family": "ip", "table": "t", "chain": "c", "handle": 4, "expr": [{"drop": null}]}},
    ]));
    assert!(rules.is_incomplete && rules.explain_drop(&dns()).unwrap().contains("rule with handle 4"));
}
