//! The records of the clusters on this machine: a copy of each configuration in [`Config::run_dir`], which all network namespaces see.
//!
//! A record reserves the cluster's name, ports and address ranges until [`super::down`] removes it. It is written under the lock of the
//! machine, and only by the cluster whose directory it names.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, bail, ensure};

use super::config::Config;
use super::{lan, lock, new};

/// Records the new cluster that `choose` returns, given the other clusters. No other cluster is recorded in between. Call this after
/// building, right before the start, so that a failed build reserves nothing.
///
/// # Errors
/// Those of `choose`, when the directory has a cluster, and when another cluster conflicts with this one.
pub fn create(choose: impl FnOnce(&[Config]) -> Result<Config>) -> Result<Config> {
    let _lock = lock::machine()?;
    let config = choose(&new::running())?;
    ensure_none(&config.dir)?;
    write(&config)?;
    Ok(config)
}

/// Checks that a directory has no cluster.
pub fn ensure_none(dir: &Path) -> Result<()> {
    ensure!(
        super::find(dir)?.is_none(),
        "there is a cluster in {0}: remove it with `cargo xtask down --dir {0}`",
        dir.display()
    );
    Ok(())
}

/// Saves and records a cluster, unless another one conflicts with it. The caller has the lock of the machine.
pub(super) fn write(config: &Config) -> Result<()> {
    ensure_no_conflict(config)?;
    // First, so that `down` finds the cluster if the rest is interrupted.
    config.save()?;
    if config.lan.is_some() {
        // It tells other clusters that the machine is no node of this one.
        let namespaces = config.run_dir().join("netns");
        fs::create_dir_all(&namespaces).with_context(|| format!("{}", namespaces.display()))?;
    }
    config.save_in(&config.run_dir())
}

/// Whether the record with the cluster's name is its own.
pub(super) fn exists(config: &Config) -> bool {
    matches!(Config::load(&config.run_dir()), Ok(Some(recorded)) if recorded.dir == config.dir)
}

/// Checks that no other cluster has taken the name or an address range of this one while it was stopped.
pub fn ensure_no_conflict(config: &Config) -> Result<()> {
    match conflict(config, &new::running(), lan::is_connected) {
        None => Ok(()),
        Some(other) => bail!(
            "the clusters in {0} and {1} have the same name or address ranges, so only one of them can run: stop the other one with \
             `cargo xtask down --keep-data --dir {1}`",
            config.dir.display(),
            other.dir.display()
        ),
    }
}

/// A cluster beside which this one cannot run. `is_here` tells whether this network namespace has the routes to a cluster's nodes.
fn conflict<'a>(
    config: &Config,
    others: &'a [Config],
    is_here: impl Fn(&Config) -> bool,
) -> Option<&'a Config> {
    others.iter().filter(|other| other.dir != config.dir).find(|other| {
        let same_network = config.lans().any(|own| other.lans().any(|lan| lan == own));
        let same_addresses = same_network || new::overlaps(config, std::slice::from_ref(*other));
        // If the machine is a node, its socket programs are attached to the root cgroup, which contains all network namespaces.
        let on_machine = config.lan.is_none() || other.lan.is_none();
        other.name == config.name || (same_addresses && (on_machine || is_here(other)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cluster(dir: &str, number: u8) -> Config {
        new::numbered(&Config::new(Path::new(dir)).unwrap(), "skep", number)
    }

    fn nodes(config: Config, third: u8, networks: u8) -> Config {
        config.with_agents(2, format!("10.245.{third}.0/24").parse().unwrap(), networks).unwrap()
    }

    #[test]
    fn existing_cluster_conflicts_with_a_newer_one_of_the_same_name_or_range() {
        let [own, same, different] = [cluster("/a", 0), cluster("/b", 0), cluster("/b", 1)];
        assert_eq!(conflict(&own, std::slice::from_ref(&same), |_| false), Some(&same));
        assert_eq!(conflict(&own, &[different.clone(), own.clone()], |_| true), None);
        let same_name = Config { name: own.name.clone(), ..different.clone() };
        assert!(conflict(&own, &[same_name], |_| false).is_some());
        assert!(conflict(&own, &[Config { name: different.name, ..same }], |_| false).is_some());
    }

    #[test]
    fn addresses_conflict_in_one_network_namespace_and_names_in_all() {
        let own = nodes(cluster("/a", 0), 7, 1);
        for (other, here, elsewhere) in [
            (nodes(cluster("/b", 1), 7, 1), true, false),
            (nodes(cluster("/b", 1), 6, 2), true, false),
            (nodes(cluster("/b", 1), 6, 1), false, false),
            (nodes(Config { name: "b".into(), ..cluster("/b", 0) }, 6, 1), true, false),
            (nodes(cluster("/b", 0), 6, 1), true, true),
        ] {
            let conflicts =
                |is_here: bool| conflict(&own, std::slice::from_ref(&other), |_| is_here).is_some();
            assert_eq!((conflicts(true), conflicts(false)), (here, elsewhere), "{other:?}");
        }
    }
}
