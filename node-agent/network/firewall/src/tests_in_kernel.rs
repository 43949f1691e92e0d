//! Real rules and routes, each test in a network namespace of its own.

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::Stdio;

use ipnet::IpNet;

use super::accept::COMMENT;
use super::programs::program;
use super::*;

pub(super) fn isolated(test: impl FnOnce() + Send + 'static) {
    let exist = ["nft", "iptables-legacy"].iter().all(|name| program(name).arg("-V").output().is_ok());
    if skep_testing::skip::unless_root() || skep_testing::skip::unless(exist, "nft and iptables") {
        return;
    }
    let thread = std::thread::spawn(|| {
        nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
        test();
    });
    thread.join().unwrap();
}

pub(super) fn run(script: &str) -> String {
    let done = program("sh").args(["-ec", script]).current_dir(env!("CARGO_MANIFEST_DIR")).output().unwrap();
    assert!(done.status.success(), "{script}: {done:?}");
    String::from_utf8(done.stdout).unwrap()
}

fn pods() -> [IpNet; 2] {
    ["10.244.0.0/16", "fd00:10:244::/56"].map(|cidr| cidr.parse().unwrap())
}

fn refusal() -> Option<Refusal> {
    Rules::read().refusal(&pods(), &["eth0".to_owned()], &[])
}

/// Keeps the accept rule as the agent does. Returns the problems.
fn keep() -> Vec<String> {
    let (rules, uplinks) = (Rules::read(), ["eth0".to_owned()]);
    let acceptance = rules.acceptance(&pods(), &uplinks);
    assert_eq!(rules.keep(&acceptance), []);
    [rules.explain_forwarded(&acceptance, &pods(), &uplinks).problems, acceptance.obstacles].concat()
}

/// The rules of a chain, with `SKEP` for each of Skep's entries.
fn order(command: &str) -> Vec<String> {
    let shorten = |line: &str| if line.contains(COMMENT) { "SKEP" } else { line.trim() }.to_owned();
    run(command).lines().map(shorten).collect()
}

#[test]
fn the_accept_rule_follows_the_rules_of_docker_and_ufw_and_leaves_no_trace() {
    for backend in ["nft", "legacy"] {
        for (tool, chain, next) in
            [("docker", "DOCKER-USER", None), ("ufw", "ufw-user-forward", Some("after-logging"))]
        {
            isolated(move || {
                let iptables = format!("iptables-{backend} -w");
                let load = format!("iptables-{backend}-restore -w <src/fixtures/{tool}.txt");
                let (deny, list) = (
                    format!("{iptables} -I {chain} -d 203.0.113.9 -j DROP"),
                    format!("{iptables} -S FORWARD"),
                );
                run(&load);
                assert!(matches!(refusal(), Some(Refusal::Alone(_))), "{:?}", refusal());
                // The second time is a reload.
                for _ in 0..2 {
                    run(&format!("{load}; {deny}"));
                    let before = order(&list);
                    assert_eq!(keep(), [""; 0]);
                    assert!(matches!(refusal(), Some(Refusal::Beside(rule)) if rule.contains(chain)));
                    let mut expected = before.clone();
                    let at = next.map_or(before.len(), |next| {
                        before.iter().position(|rule| rule.contains(next)).unwrap()
                    });
                    (0..2).for_each(|_| expected.insert(at, "SKEP".to_owned()));
                    assert_eq!(order(&list), expected);
                    let written = Rules::read();
                    keep();
                    assert_eq!(Rules::read(), written, "nothing is written again");
                }
                run(&format!("{iptables} -A FORWARD -p udp -j DROP"));
                keep();
                assert!(
                    order(&list).ends_with(&["-A FORWARD -p udp -j DROP", "SKEP", "SKEP"].map(str::to_owned))
                );
                assert_eq!(Rules::read().keep(&Acceptance::default()), []);
                assert!(!run(&list).contains(COMMENT) && run(&list).contains("-p udp -j DROP"));
            });
        }
    }
}

#[test]
fn the_accept_rule_precedes_the_refusal_of_a_native_table_for_both_families() {
    for (end, after) in [("policy drop;", 0), ("log; reject;", 2), ("jump deny;", 1)] {
        isolated(move || {
            let chain = format!("type filter hook forward priority 0; udp dport 9 jump deny; {end}");
            run(&format!("nft 'table inet t {{ chain deny {{ log; drop; }}; chain c {{ {chain} }}; }}'"));
            let before = run("nft list ruleset");
            assert_eq!(keep(), [""; 0]);
            let written = Rules::read();
            keep();
            assert_eq!(Rules::read(), written, "nothing is written again");
            let rules = order("nft list chain inet t c | grep -v '[{}]\\|hook'");
            assert_eq!(rules[..5], ["udp dport 9 jump deny", "SKEP", "SKEP", "SKEP", "SKEP"], "{end}");
            assert_eq!(rules.len(), 5 + after, "{rules:?}");
            assert_eq!(written.keep(&Acceptance::default()), []);
            assert_eq!(run("nft list ruleset"), before);
        });
    }
}

#[test]
fn the_accept_rule_precedes_the_verdict_of_a_zone_of_firewalld() {
    isolated(|| {
        run("nft -j -f src/fixtures/firewalld.json");
        assert!(matches!(refusal(), Some(Refusal::Alone(_))), "{:?}", refusal());
        run("nft add rule inet firewalld filter_FWD_public_deny ip daddr 203.0.113.9 drop");
        assert!(matches!(refusal(), Some(Refusal::Beside(rule)) if rule.contains("public_deny")));
        assert_eq!(keep(), [""; 0]);
        let rules = order("nft list chain inet firewalld filter_FWD_public | grep -v '[{}]'");
        let end = &rules[rules.len() - 6..];
        assert!(
            end[0].ends_with("POLICIES_post") && end[1..5] == ["SKEP"; 4] && end[5].starts_with("reject"),
            "{rules:?}"
        );
    });
}

#[test]
fn a_chain_that_others_share_or_own_is_left_alone_and_named() {
    isolated(|| {
        let base = |hook| format!("chain {hook} {{ type filter hook {hook} priority 0; jump both; }};");
        run(&format!(
            "nft 'table ip t {{ chain both {{ udp dport 9 drop; drop; }}; {} {} }}'",
            base("input"),
            base("forward")
        ));
        assert!(keep()[0].contains("other rules lead to the same chain"));
        assert!(!run("nft list ruleset; nft flush ruleset").contains(COMMENT));

        // The table lasts as long as the process.
        let mut owner =
            program("nft").arg("-i").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let table =
            "table ip t { flags owner; chain c { type filter hook forward priority 0; policy drop; }; }";
        writeln!(owner.stdin.as_mut().unwrap(), "{table}\nlist tables").unwrap();
        let mut lines = BufReader::new(owner.stdout.as_mut().unwrap()).lines();
        assert!(lines.any(|line| line.unwrap() == "table ip t"));
        let problems = keep();
        owner.kill().unwrap();
        owner.wait().unwrap();
        assert!(problems[0].contains("only the program that made the chain"), "{problems:?}");
    });
}

#[test]
fn dormant_tables_do_not_count() {
    isolated(|| {
        let chains = ["input", "forward"]
            .map(|hook| format!("chain {hook} {{ type filter hook {hook} priority 0; policy drop; }};"));
        run(&format!("nft 'table inet t {{ flags dormant; {} }}'", chains.concat()));
        assert_eq!((refusal(), Rules::read().explain_drop(&tests::dns())), (None, None));
        run("nft add table inet t");
        assert!(refusal().is_some() && Rules::read().explain_drop(&tests::dns()).is_some());
    });
}

#[test]
fn ranges_of_addresses_are_evaluated() {
    for (range, is_blocked) in
        [("10.244.0.1-10.244.9.9", false), ("{ 10.1.0.1-10.244.0.1, 10.245.0.0/16 }", true)]
    {
        isolated(move || {
            let body = format!("type filter hook input priority 0; policy drop; ip saddr {range} accept;");
            run(&format!("nft 'table inet t {{ chain c {{ {body} }}; }}'"));
            let (rules, flow) = (Rules::read(), tests::dns());
            assert_eq!(
                (rules.explain_drop(&flow).is_some(), rules.explain_doubt(&[flow])),
                (is_blocked, None)
            );
        });
    }
}

#[test]
fn a_routing_table_that_takes_packets_for_pods_is_named_until_the_remedy_is_applied() {
    for (ip, pods, pod, route) in [
        ("ip", pods()[0], "10.244.1.5", "10.0.0.0/8"),
        ("ip", pods()[0], "10.244.1.5", "default"),
        ("ip -6", pods()[1], "fd00:10:244:1::5", "default"),
    ] {
        isolated(move || {
            let explain = || explain_diversions(&[pods]).concat();
            run(
                "ip link add tailscale0 type veth peer name skep0; for l in lo tailscale0 skep0; do ip link set $l up; done",
            );
            run(&format!("{ip} rule add priority 5270 lookup 52"));
            assert_eq!(explain(), "");
            run(&format!("{ip} route add {route} dev tailscale0 table 52"));
            assert!(explain().contains("table 52") && explain().contains("to tailscale0"), "{}", explain());
            // As with wg-quick.
            run(&format!("{ip} rule add priority 9 lookup main suppress_prefixlength 0"));
            assert_eq!(explain(), "");
            run(&format!("{ip} route add {pod} dev skep0"));
            assert_eq!(explain(), "");
            run(&format!("{ip} rule delete priority 9"));
            run(explain().split('`').nth(1).unwrap());
            assert_eq!(explain(), "");
            assert!(run(&format!("{ip} route get {pod}")).contains("skep0"));
        });
    }
}
