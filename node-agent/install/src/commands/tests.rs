use super::*;
use crate::paths::Paths;
use crate::settings::KEYS;
use std::collections::BTreeSet;

/// The long flags that a program's clap definition has, read from its source: fields with an `#[arg(long …)]`.
fn flags_of(source: &str) -> BTreeSet<String> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(source);
    let text = std::fs::read_to_string(&path).unwrap();
    let text = text.split("#[derive(Subcommand").next().unwrap();
    let mut flags = BTreeSet::new();
    for part in text.split("#[arg(").skip(1) {
        let (attribute, rest) = part.split_once(")]\n").unwrap_or_else(|| panic!("{source}: {part}"));
        if !attribute.contains("long") {
            continue;
        }
        let named = attribute.split("long = \"").nth(1).and_then(|rest| rest.split('"').next());
        let field = rest.trim().trim_start_matches("pub(crate) ").trim_start_matches("pub ");
        let field = field.split(':').next().unwrap().replace('_', "-");
        flags.insert(format!("--{}", named.map_or(field, str::to_owned)));
    }
    flags
}

/// Settings with a value for every key.
fn all_settings() -> Settings {
    let mut settings = Settings::default();
    for key in KEYS {
        use crate::settings::Kind;
        let value = match key.kind {
            Kind::Number(least, _) => &least.to_string(),
            Kind::Count => "1",
            Kind::Address | Kind::AddressOrNone | Kind::AddressWithPort | Kind::Addresses => "192.0.2.1",
            Kind::Ranges => "10.0.0.0/8",
            Kind::Choice(words) => words[0],
            Kind::File | Kind::Path | Kind::PathOrNone => "/a",
            Kind::Duration => "5m",
            Kind::Size => "10Mi",
            Kind::Mirrors => "a=https://b",
            Kind::Labels | Kind::Pairs => "a=b",
            Kind::Taints => "a=b:NoSchedule",
            Kind::Arguments => "-a",
            Kind::Text | Kind::Domain | Kind::List | Kind::Joined | Kind::JoinedOrNone => "a",
        };
        settings.set(key.name, [value]).unwrap();
    }
    settings
}

fn names(arguments: &[OsString]) -> BTreeSet<String> {
    let names = arguments.iter().map(|argument| argument.to_string_lossy().into_owned());
    names.filter(|argument| argument.starts_with("--")).collect()
}

/// A new flag of a daemon must become a setting or be on its command line here.
#[test]
fn every_flag_of_the_daemons_is_a_setting_or_on_its_command_line() {
    let settings = all_settings();
    let cluster = Cluster::from_settings(&settings).unwrap();
    let node = Node { name: "a".into(), ips: vec!["192.0.2.1".parse().unwrap()] };
    let files = NodeFiles {
        bpf_object: Some("/o".into()),
        cgroup_root: Some("/c".into()),
        systemd_cgroup: true,
        ..Paths::below(Path::new("/")).node()
    };
    for (source, arguments) in [
        ("control-plane/src/flags.rs", server(Path::new("/d"), &settings)),
        ("node-agent/src/flags.rs", agent(&cluster, &node, &files, &settings)),
        ("node-agent/dns/src/flags.rs", dns(&cluster, &node, &files, &settings)),
    ] {
        let mut expected = flags_of(source);
        assert!(expected.len() > 5, "{source}: {expected:?}");
        if source == "node-agent/src/flags.rs" {
            expected.extend(flags_of("node-agent/src/pod_flags.rs"));
        }
        if source == "control-plane/src/flags.rs" {
            // The setting `server-args` takes those that have no setting of their own.
            let given = names(&arguments);
            let apiserver = ["admission", "audit", "encryption", "identity", "snapshot"]
                .map(|name| format!("control-plane/src/{name}.rs"));
            expected
                .extend(apiserver.iter().flat_map(|file| flags_of(file)).filter(|flag| given.contains(flag)));
        }
        // The first is given as -v, the second has the right default, and `skep run` adds the last for root.
        expected.retain(|flag| !["--verbose", "--dns-kubeconfig", "--user"].contains(&flag.as_str()));
        let remedy = "put the flag into KEYS of settings/table.rs, or into commands/mod.rs";
        assert_eq!(names(&arguments), expected, "{source}: {remedy}");
        let once =
            |argument: &&OsString| argument.to_string_lossy().starts_with("--") && *argument != "--image-dir";
        let given = arguments.iter().filter(once).count() + usize::from(source == "node-agent/src/flags.rs");
        assert_eq!(given, names(&arguments).len(), "a flag of {source} is given twice");
    }
}

#[test]
fn agent_finds_the_dns_server_of_its_machine() {
    let address = |values: &[(&str, &str)]| {
        let mut settings = Settings::default();
        for (name, value) in values {
            settings.set(name, [*value]).unwrap();
        }
        dns_http_address(&settings).to_string()
    };
    assert_eq!(address(&[]), "127.0.0.1:9153");
    assert_eq!(address(&[("http-address", "0.0.0.0"), ("http-port", "9154")]), "127.0.0.1:9154");
    assert_eq!(address(&[("http-address", "::")]), "[::1]:9153");
    assert_eq!(address(&[("http-address", "192.0.2.1")]), "192.0.2.1:9153");
}

#[test]
fn dns_answers_all_pod_cidrs_on_all_addresses_of_the_node() {
    let mut settings = Settings::default();
    settings.set("cluster-cidr", ["10.0.0.0/8, fd00::/56"]).unwrap();
    let cluster = Cluster::from_settings(&settings).unwrap();
    let node = Node { name: "a".into(), ips: ["192.0.2.1", "fd01::1"].map(|ip| ip.parse().unwrap()).into() };
    let arguments = dns(&cluster, &node, &Paths::below(Path::new("/")).node(), &settings);
    let of = |flag: &str| {
        let pairs = arguments.windows(2).filter(|pair| pair[0] == flag);
        pairs.map(|pair| pair[1].to_string_lossy().into_owned()).collect::<Vec<_>>()
    };
    assert_eq!(of("--cluster-cidr"), ["10.0.0.0/8", "fd00::/56"]);
    assert_eq!(of("--bind-address"), ["192.0.2.1", "fd01::1"]);
}
