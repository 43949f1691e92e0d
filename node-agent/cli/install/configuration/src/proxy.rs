//! The HTTP proxy through which containerd pulls images, the server orders certificates, and the agent exports by OTLP.

use crate::cluster::{Cluster, Node};
use crate::settings::Settings;

/// Hosts that never need a proxy.
const LOCAL: &[&str] = &["localhost", "127.0.0.0/8", "::1"];

/// Environment variables for them. Settings take precedence over inherited variables, such as those of its unit. Addresses of the
/// cluster and of the machine are added to `NO_PROXY`.
#[must_use]
pub fn environment(
    settings: &Settings,
    cluster: &Cluster,
    node: &Node,
    inherited: impl Fn(&str) -> Option<String>,
) -> Vec<(&'static str, String)> {
    let value = |setting: &str, variable: &str| {
        let either = || inherited(variable).or_else(|| inherited(&variable.to_lowercase()));
        settings.text(setting).or_else(either).filter(|value| !value.is_empty())
    };
    let mut variables: Vec<(&'static str, String)> =
        [("http-proxy", "HTTP_PROXY"), ("https-proxy", "HTTPS_PROXY")]
            .into_iter()
            .filter_map(|(setting, variable)| Some((variable, value(setting, variable)?)))
            .collect();
    if variables.is_empty() {
        return variables;
    }
    let mut no_proxy: Vec<String> = LOCAL.iter().map(|&name| name.to_owned()).collect();
    no_proxy.extend(cluster.ranges().map(str::to_owned));
    no_proxy.extend(node.ips.iter().map(ToString::to_string));
    no_proxy.extend([".svc".to_owned(), format!(".{}", cluster.cluster_domain)]);
    no_proxy.extend(value("no-proxy", "NO_PROXY"));
    variables.push(("NO_PROXY", no_proxy.join(",")));
    variables
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_proxy_contains_the_addresses_of_the_cluster() {
        let mut settings = Settings::default();
        let cluster = Cluster::from_settings(&settings).unwrap();
        let node = Node { name: "a".into(), ips: vec!["192.0.2.7".parse().unwrap()] };
        assert_eq!(environment(&settings, &cluster, &node, |_| None), []);

        let inherited = |name: &str| (name == "https_proxy").then(|| "http://env:1".to_owned());
        let found = environment(&settings, &cluster, &node, inherited);
        assert_eq!(found[0], ("HTTPS_PROXY", "http://env:1".to_owned()));

        settings.set("https-proxy", ["http://set:1"]).unwrap();
        settings.set("no-proxy", [".example.org", "192.0.2.0/24"]).unwrap();
        let found = environment(&settings, &cluster, &node, inherited);
        assert_eq!(found[0], ("HTTPS_PROXY", "http://set:1".to_owned()));
        let without: Vec<&str> = found[1].1.split(',').collect();
        for one in
            ["10.244.0.0/16", "10.96.0.0/16", "192.0.2.7", ".cluster.local", ".example.org", "192.0.2.0/24"]
        {
            assert!(without.contains(&one), "{without:?}");
        }
    }
}
