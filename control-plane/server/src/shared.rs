//! What a server must have in common with the others before it opens its store or joins them: the fixed settings, and encryption.

use crate::encryption::SHARED_KEY;
use crate::flags::Serve;
use anyhow::{Context, bail};
use skep_settings::{KEYS, Scope};
use std::collections::BTreeMap;

fn without_spaces(text: &str) -> String {
    text.replace(' ', "")
}

/// Sets the flags that the command line does not have to the settings of the cluster.
///
/// # Errors
/// If the command line contradicts the cluster.
pub(crate) fn adopt(flags: &mut Serve, cluster: &BTreeMap<String, String>) -> anyhow::Result<()> {
    if cluster.contains_key(SHARED_KEY) && !flags.encryption.has_configuration() {
        bail!(
            "the other servers encrypt objects with an EncryptionConfiguration: start this server with the same file in \
             --encryption-provider-config"
        );
    }
    let mut values = flags.lines();
    for name in KEYS.iter().filter(|key| key.scope == Scope::Fixed).map(|key| key.name) {
        let Some(theirs) = cluster.get(name) else { continue };
        let ours = values.entry(name.to_owned()).or_insert_with(|| theirs.clone());
        if without_spaces(theirs) != without_spaces(ours) {
            bail!(
                "--{name} {ours:?} contradicts the cluster, whose servers have {theirs:?}: omit the flag. While there are several servers, \
                 this setting cannot be changed"
            );
        }
    }
    *flags = flags.with(&values).context("the cluster has an invalid setting")?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::flags::Cli;
    use crate::network::Network;

    fn flags(arguments: &[&str]) -> Serve {
        let line = [&["skep-server", "--advertise-address", "192.0.2.1"], arguments].concat();
        Cli::read(line).unwrap().serve
    }

    fn settings(flags: &Serve) -> BTreeMap<String, String> {
        Network::new(flags).unwrap().shared_settings(flags)
    }

    #[test]
    fn settings_of_the_cluster_replace_defaults() {
        let first = flags(&[
            "--service-cluster-ip-range=10.97.0.0/16",
            "--cluster-domain=example.com",
            "--cluster-dns-port=53",
            "--node-cidr-mask-size-ipv4=25",
            "--cluster-cidr=10.1.0.0/16",
        ]);
        let cluster = settings(&first);
        let mut second = flags(&[]);
        adopt(&mut second, &cluster).unwrap();
        assert_eq!(settings(&second), cluster);

        let without_dns = settings(&flags(&["--cluster-dns="]));
        let mut second = flags(&[]);
        adopt(&mut second, &without_dns).unwrap();
        assert!(Network::new(&second).unwrap().cluster_dns.is_none());
    }

    #[test]
    fn contradictions_name_both_values() {
        let cluster = settings(&flags(&["--cluster-domain=example.com"]));
        let why = adopt(&mut flags(&["--cluster-domain=cluster.local"]), &cluster).unwrap_err().to_string();
        assert!(
            why.contains("--cluster-domain \"cluster.local\"") && why.contains("have \"example.com\""),
            "{why}"
        );
        adopt(&mut flags(&["--cluster-domain=example.com"]), &cluster).unwrap();
    }

    #[test]
    fn a_server_needs_the_encryption_configuration_of_the_others() {
        let cluster = [(SHARED_KEY.to_owned(), "true".to_owned())].into();
        let why = adopt(&mut flags(&[]), &cluster).unwrap_err().to_string();
        assert!(why.contains("--encryption-provider-config"), "{why}");
        adopt(&mut flags(&["--encryption-provider-config=/e.yaml"]), &cluster).unwrap();
    }
}
