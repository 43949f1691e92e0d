use super::*;
use crate::tests_in_kernel::{isolated, run};

const DUAL_STACK: &[&str] = &["10.244.0.0/16", "fd00:10:244::/56"];
const ESP: &str = "tmpl src 192.0.2.1 dst 192.0.2.2 proto esp mode tunnel";
const FILTER: &str = "bpf bytecode '1,6 0 0 0'";

fn survey(pods: &[&str]) -> Option<Finding> {
    let pods = pods.iter().map(|range| range.parse().unwrap()).collect();
    let survey = Survey { pods, interfaces: ["gone", "eth0", "eth1"].map(str::to_owned).into() };
    let (surveyed, rules) = (survey.run(), Rules::read());
    let refusal = rules.refusal(&survey.pods, &survey.interfaces, &surveyed.chains());
    surveyed.find(&rules, refusal, "eth0", 4789)
}

fn interface(name: &str, net: &str) {
    run(&format!("ip link add {name} up type bridge; ip address add {net} dev {name}; ip link set lo up"));
}

/// The command that creates the base chain `c` of the table `t`.
fn chain(family: &str, hook: &str, body: &str) -> String {
    format!("nft 'table {family} t {{ chain c {{ type filter hook {hook} priority 0; {body} }}; }}'")
}

/// Commands, with the name of what each of them creates.
fn rules_for_forwarded_packets() -> Vec<(String, String)> {
    let mut all = Vec::new();
    for (family, hooks) in [
        ("ip", &["prerouting", "forward", "postrouting"][..]),
        ("ip6", &["prerouting", "forward", "postrouting"]),
        ("inet", &["ingress device eth0", "prerouting", "forward", "postrouting"]),
        ("netdev", &["ingress device eth0", "egress device eth0"]),
    ] {
        for (hook, body) in hooks.iter().flat_map(|hook| [(hook, "counter;"), (hook, "policy drop;")]) {
            all.push((chain(family, hook, body), format!("chain c of table {family} t")));
        }
    }
    for (table, chain) in [("raw", "PREROUTING"), ("filter", "FORWARD"), ("nat", "POSTROUTING")] {
        for (program, table_name) in [
            ("iptables-nft", format!("ip {table}")),
            ("iptables-legacy", format!("{table} (iptables-legacy)")),
            ("ip6tables-legacy", format!("{table} (ip6tables-legacy)")),
        ] {
            // A rule without a target only counts packets.
            let changes = [format!("-A {chain}"), format!("-P {chain} DROP")];
            for change in changes.iter().take(if table == "nat" { 1 } else { 2 }) {
                let name = format!("chain {chain} of table {table_name}");
                all.push((format!("{program} -w -t {table} {change}"), name));
            }
        }
    }
    for qdisc in ["clsact", "ingress"] {
        let script = format!("tc qdisc add dev eth0 {qdisc}; tc filter add dev eth0 ingress {FILTER}");
        all.push((script, "a tc filter (bpf) at the ingress of eth0".to_owned()));
    }
    if skep_netlink::get(skep_netlink::protocols::NETLINK_XFRM, ipsec::GET_DEFAULTS, &[0; 4]).is_ok() {
        all.push((
            "ip xfrm policy setdefault fwd block".to_owned(),
            "the default policy of IPsec".to_owned(),
        ));
    }
    for command in ["ip rule", "ip -6 rule"] {
        all.push((format!("{command} add priority 9 table 7"), format!("rule 9 of `{command}`")));
    }
    all
}

#[test]
fn rules_for_forwarded_packets_are_found() {
    for (script, name) in rules_for_forwarded_packets() {
        isolated(move || {
            interface("eth0", "192.0.2.1/24");
            run(&script);
            let is_ipv6 = name.contains('6');
            let found = survey(DUAL_STACK).expect(&script);
            let refuses = name.to_lowercase().contains("forward") || script.contains("hook forward");
            let is_alone = refuses && script.to_lowercase().contains("drop") && !is_ipv6;
            let kind = if is_alone { Kind::Refusal } else { Kind::Rules };
            assert!(found.kind == kind && found.name.ends_with(&name), "{script}: {found:?}");
            assert_eq!(survey(&DUAL_STACK[..1]).is_none(), is_ipv6, "{script}");
        });
    }
}

#[test]
fn rules_for_an_interface_count_between_pods_if_it_leads_to_pods() {
    isolated(|| {
        interface("eth0", "192.0.2.1/24");
        interface("eth1", "198.51.100.1/24");
        run(&chain("inet", "forward", "oifname \"eth1\" drop;"));
        let kind = || survey(DUAL_STACK).map(|found| found.kind);
        assert_eq!(kind(), Some(Kind::RulesForOthers));
        for route in [
            "10.244.7.0/24 via 198.51.100.2",
            "default via 198.51.100.2",
            "fd00:10:244:7::/64 dev eth1",
            "10.244.7.0/24 nexthop via 192.0.2.2 nexthop via 198.51.100.2",
        ] {
            run(&format!("ip route add {route}"));
            assert_eq!(kind(), Some(Kind::Rules), "{route}");
            run(&format!("ip route delete {route}"));
            assert_eq!(kind(), Some(Kind::RulesForOthers), "{route}");
        }
    });
}

#[test]
fn rules_that_both_paths_pass_or_skip_do_not_count() {
    isolated(|| {
        interface("eth0", "192.0.2.1/24");
        interface("other", "198.51.100.1/24");
        let mut scripts = vec![
            "true".to_owned(),
            chain("inet", "forward", ""),
            chain("ip", "input", "policy drop; counter;"),
            chain("ip6", "output", "counter;"),
            chain("bridge", "forward", "counter;"),
            chain("arp", "input", "counter;"),
            chain("inet", "forward", "policy drop;").replace(" t {", " idle { flags dormant;"),
            "nft add rule inet t c counter; nft flush chain inet t c".to_owned(),
            format!("tc qdisc add dev eth0 clsact; tc filter add dev eth0 egress {FILTER}"),
            format!("tc qdisc add dev other clsact; tc filter add dev other ingress {FILTER}"),
            "ip xfrm policy add src 0.0.0.0/0 dst 192.0.2.0/24 dir out".to_owned(),
            format!("ip xfrm policy add src 0.0.0.0/0 dst 0.0.0.0/0 dir in {ESP}"),
            format!("ip xfrm policy add src 0.0.0.0/0 dst 0.0.0.0/0 dir out if_id 7 {ESP}"),
        ];
        for program in ["iptables-nft", "iptables-legacy", "ip6tables-legacy"] {
            // As the kubelet's rules.
            let changes =
                ["-N OWN", "-A OWN -j DROP", "-A INPUT -j OWN", "-A OUTPUT -j OWN", "-t nat -N HINT"];
            scripts.push(changes.map(|change| format!("{program} -w {change}")).join("; "));
        }
        for script in scripts {
            run(&script);
            assert_eq!(survey(DUAL_STACK), None, "{script}");
        }
    });
}

#[test]
fn anything_beside_a_refusal_ends_the_bypass() {
    let xfrm = |from: &str, to: &str, rest: &str| {
        (
            format!("ip xfrm policy add src {from} dst {to} dir {rest}"),
            format!("the IPsec policy from {from} to {to}"),
        )
    };
    let others = [
        xfrm("10.244.1.0/24", "10.244.2.0/24", &format!("out {ESP}")),
        xfrm("0.0.0.0/0", "198.51.100.0/24", &format!("out {ESP}")),
        xfrm("fd00::/8", "::/0", "out action block"),
        xfrm("192.0.2.1/32", "0.0.0.0/0", &format!("out {ESP}")),
        xfrm("0.0.0.0/0", "192.0.2.1/32", &format!("fwd {ESP}")),
    ];
    let rules = rules_for_forwarded_packets()
        .into_iter()
        .filter(|(script, _)| !script.to_lowercase().contains("drop"));
    for (script, name) in others.into_iter().chain(rules) {
        isolated(move || {
            interface("eth0", "192.0.2.1/24");
            run(&chain("ip", "forward", "policy drop;").replace(" t ", " refusing "));
            assert_eq!(survey(DUAL_STACK).map(|found| found.kind), Some(Kind::Refusal));
            run(&script);
            let found = survey(DUAL_STACK).expect(&script);
            assert!(found.kind == Kind::Rules && found.name.ends_with(&name), "{script}: {found:?}");
        });
    }
}

#[test]
fn rules_that_cannot_be_read_count() {
    let searches: [(&str, Search); 2] = [("a", |_| Ok(None)), ("b", |_| Err(io::Error::other("refused")))];
    let found = Survey { pods: Vec::new(), interfaces: Vec::new() }.first(&searches);
    let name = "rules of b that cannot be read (refused)".to_owned();
    assert_eq!(found, Some(Finding { kind: Kind::Rules, name }));
}

#[test]
fn chains_that_drop_forwarded_packets_are_found() {
    isolated(|| {
        run("iptables-nft -N DOCKER; iptables-nft -P INPUT DROP; iptables-nft -A FORWARD -j DOCKER");
        run("ip6tables-nft -P FORWARD DROP");
        assert_eq!(dropping_chain(), None);
        for (table, policy) in [("docker", "drop"), ("firewalld", "accept")] {
            run(&chain("inet", "forward", &format!("policy {policy};")).replace(" t ", &format!(" {table} ")));
            assert_eq!(dropping_chain(), Some(format!("chain c of table inet {table}")));
            run(&format!("nft delete table inet {table}"));
            assert_eq!(dropping_chain(), None);
        }
    });
}
