use super::*;
use crate::paths::Paths;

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
