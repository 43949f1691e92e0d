use super::*;

fn read(text: &str) -> Result<Settings, String> {
    let mut settings = Settings::default();
    settings.add_text(text, Path::new("/c")).map_err(|error| error.to_string())?;
    Ok(settings)
}

#[test]
fn files_with_byte_order_marks_and_crlf_are_read() {
    let text = "\u{feff}# a comment\r\ntls-san: [a.example, b.example]\r\nsecure-port: 7443\r\nupstream:\r\nnode-name: 'one'\r\n";
    let settings = read(text).unwrap();
    assert_eq!(settings.values("tls-san"), ["a.example", "b.example"]);
    assert_eq!(settings.text("secure-port").as_deref(), Some("7443"));
    assert_eq!(settings.text("upstream"), None);
    assert_eq!(settings.text("node-name").as_deref(), Some("one"));
    for empty in ["", "# only a comment\n", "---\n", "\u{feff}", "null", "---\n# a comment\n---\n"] {
        assert!(read(empty).unwrap().is_empty(), "{empty:?}");
    }
    for template in ["---\n---\nnode-name: a\n", "node-name: a\n---\n", "node-name: a\n...\n---\n# end\n"] {
        assert_eq!(read(template).unwrap().text("node-name").as_deref(), Some("a"), "{template:?}");
    }
}

#[test]
fn errors_name_file_line_and_key() {
    for (text, expected) in [
        (
            "\n\nadvertise-adress: 1.2.3.4",
            "/c line 3: there is no setting \"advertise-adress\"; did you mean advertise-address?",
        ),
        ("tls_san: a", "did you mean tls-san?"),
        ("bananas: 1", "`skep config` lists them all"),
        ("secure-port: https", "/c line 1: secure-port is \"https\", but must be a number from 1"),
        ("secure-port: 70000", "a number from 1 to 65535"),
        ("secure-port: [1, 2]", "secure-port takes one value, not a list"),
        ("node-name: {a: b}", "node-name takes a value, not a mapping"),
        ("cluster-cidr: 10.0.0.0", "a range such as"),
        ("peer-address: 192.0.2.1:0", "an address such as 192.0.2.1 or 192.0.2.1:6444"),
        ("peer-address: 0.0.0.0", "peer-address is \"0.0.0.0\""),
        ("xdp: on", "one of off, auto, always"),
        ("node-name: a\nnode-name: b", "/c line 2: node-name is already set in line 1"),
        ("registry-mirrors: {docker.io: mirror}", "registry-mirrors is \"docker.io=mirror\""),
        ("tls-san: [a, [b]]", "takes a list of strings"),
        ("- a", "key: value"),
        ("node-labels: ssd", "a label such as disk=ssd"),
        ("register-with-taints: ['a=b:Never']", "a taint such as"),
        ("node-name: a\n---\nnode-name: b", "second YAML document"),
        ("node-name: [a", "/c line"),
        ("uplink: eth0\npeer-address: [2001:db8::1]:6444\n", "into quotes"),
        ("uplink: eth0\nport:\u{a0}1\n", "/c line 2 has the character U+00A0"),
        ("tls-san: [\u{201c}a\u{201d}]", "/c line 1 has the character U+201C"),
        ("node-labels: [{disk: [ssd]}]", "/c line 1: node-labels takes"),
        ("audit-policy-file: audit.yaml", "an absolute path such as /etc/skep/audit.yaml"),
    ] {
        let error = read(text).unwrap_err();
        assert!(error.contains(expected), "{text:?}: {error}");
    }
}

#[test]
fn written_settings_are_read_again() {
    let mut settings = Settings::default();
    settings.set("tls-san", ["a: b", "#c"]).unwrap();
    settings.set("cluster-dns", [""]).unwrap();
    settings.set("registry-mirrors", ["docker.io=https://m"]).unwrap();
    settings.set("pod-network-cidr", ["10.0.0.0/8"]).unwrap();
    let again = read(&settings.to_yaml()).unwrap();
    for key in KEYS {
        assert_eq!(again.values(key.name), settings.values(key.name), "{}", key.name);
    }
    assert_eq!(again.values("cluster-cidr"), ["10.0.0.0/8"]);
}

#[test]
fn lists_become_the_flags_that_the_daemons_expect() {
    let settings = read("tls-san: [a, b]\ncluster-cidr: [10.0.0.0/8, 'fd00::/56']\nverbose: 2\n").unwrap();
    let flags = settings.flags(Daemon::Server).join(" ");
    assert_eq!(flags, "--tls-san a --tls-san b --cluster-cidr 10.0.0.0/8,fd00::/56 -v -v");
    assert_eq!(settings.flags(Daemon::Dns), ["-v", "-v"]);
    for (address, expected) in [
        ("192.0.2.1", "--peer-address 192.0.2.1"),
        ("[2001:db8::1]:7444", "--peer-address [2001:db8::1]:7444"),
        ("", ""),
    ] {
        let settings = read(&format!("peer-address: '{address}'\n")).unwrap();
        assert_eq!(settings.flags(Daemon::Server).join(" "), expected);
    }
    let settings = read("node-labels: {disk: ssd, empty: , n: 1}\n").unwrap();
    assert_eq!(settings.flags(Daemon::Agent), ["--node-labels", "disk=ssd,empty=,n=1"]);
}

#[test]
fn an_empty_list_means_none() {
    for key in KEYS.iter().filter(|key| key.kind.takes_several()) {
        let settings = read(&format!("{}: []\n", key.name)).unwrap();
        let flag = format!("--{}", key.name);
        // Only where a daemon has a default, it has to be told that there is none.
        let expected = if key.kind == Kind::JoinedOrNone { vec![flag, String::new()] } else { Vec::new() };
        for daemon in key.to {
            assert_eq!(settings.flags(*daemon), expected, "{}", key.name);
        }
    }
    let settings = read("cluster-cidr: []\nallowed-unsafe-sysctls: []\n").unwrap();
    assert_eq!((settings.text("cluster-cidr"), settings.flags(Daemon::Agent)), (None, Vec::new()));
}

#[test]
fn an_unspecified_address_stands_for_the_default_of_the_server() {
    for address in ["0.0.0.0", "'::'"] {
        let text = format!("apiserver-advertise-address: {address}\nbind-address: {address}\n");
        let settings = read(&text).unwrap();
        assert_eq!(settings.text("advertise-address"), None, "{address}");
        assert!(settings.text("bind-address").is_some(), "the server listens on all addresses");
    }
}

#[test]
fn settings_files_of_the_first_release_are_valid() {
    let text = "# Flags of `skep init` or `skep join`. You can edit them; they take precedence over ../config.yaml.\n\
        apiserver-advertise-address: \"192.0.2.1\"\napiserver-bind-port: \"7443\"\napiserver-cert-extra-sans: [\"a.example\"]\n\
        pod-network-cidr: [\"10.0.0.0/8\"]\nservice-cidr: [\"10.96.0.0/16\"]\nservice-dns-domain: \"cluster.local\"\n\
        cluster-dns: \"\"\ncluster-dns-port: 10053\nnode-name: a\nnode-ip: 192.0.2.1\nbind-address: 0.0.0.0\n\
        node-cidr-mask-size-ipv4: 24\nnode-cidr-mask-size-ipv6: 64\nnode-labels: {disk: ssd}\n\
        register-with-taints: ['a=b:NoSchedule']\nmax-pods: 110\nport: 10250\nhealthz-port: 10248\nproxy-healthz-port: 10256\n\
        uplink: eth0\ntunnel: auto\ntunnel-port: 4789\nmtu: 1500\nxdp: off\nlb-mode: snat\nimage-gc-high-threshold: 85\n\
        image-gc-low-threshold: 80\nresolv-conf: /etc/resolv.conf\nupstream: [192.0.2.53]\nhttp-address: 127.0.0.1\nhttp-port: 9153\n\
        cache-mib: 8\nregistry-mirrors: {docker.io: ['https://m']}\nhttp-proxy: http://p\nhttps-proxy: http://p\n\
        no-proxy: [a]\nverbose: 1\n";
    read(text).unwrap();
}

#[test]
fn values_may_have_the_forms_of_other_tools() {
    let settings = read(
        "secure-port: [7443]\nscheduler: yes\nxdp: false\ntls-san: a.example, b.example\nsnapshot-interval: 1 day\n\
         system-reserved: {memory: 512Mi, cpu: 200m}\nnode-labels: [disk=ssd, {zone: a}]\n",
    );
    let settings = settings.unwrap();
    for (key, values) in [
        ("secure-port", &["7443"][..]),
        ("scheduler", &["true"]),
        ("xdp", &["off"]),
        ("tls-san", &["a.example", "b.example"]),
        ("snapshot-interval", &["24h"]),
        ("system-reserved", &["memory=512Mi", "cpu=200m"]),
        ("node-labels", &["disk=ssd", "zone=a"]),
    ] {
        assert_eq!(settings.values(key), values, "{key}");
    }
}
