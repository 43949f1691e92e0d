//! Generated pods, which must behave under Skep's agent as under a kubelet.
//!
//! The containers of a [`Case`] print what they see. That, their logs and the pod's status at each stage of its life become [`Facts`], without
//! the names, addresses and times that each cluster chooses. `compare-pods` runs the cases under both, and the gate compares Skep with a
//! [`Recording`] of some.

mod case;
mod facts;
mod faults;
mod inputs;
mod recording;
mod site;
mod variables;
mod volumes;

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use anyhow::Result;
use xtask::cluster::{Config, record};
use xtask::kubernetes::plain::{self, RESOLV_CONF};
use xtask::layout::Layout;

use crate::TestCluster;
use crate::cluster::with_nodes;
pub use case::{Case, sample};
pub use recording::Recording;
use recording::{Known, differences};
use site::Site;

/// What was observed of a pod, as lines of text.
pub type Facts = BTreeSet<String>;

/// The resolver configuration of the nodes. Nothing asks its servers.
const RESOLVER: &str = "# a comment\nnameserver 192.0.2.53\nnameserver 192.0.2.54\nsearch first.test\n\
                        search node.test. other.test\noptions ndots:2 rotate\noptions ndots:3\n";

fn write_resolver(config: &Config) -> Result<()> {
    Ok(fs::write(config.dir.join(RESOLV_CONF), RESOLVER)?)
}

/// Runs cases under the kubelet in the folder `programs`.
///
/// # Errors
/// When the cluster does not start, or refuses a request.
pub fn record_kubelet(programs: &Path, cases: Vec<Case>) -> Result<Recording> {
    let create = || {
        let config = record::create(|_| with_nodes(TestCluster::plan()?.0.ipv4_only(), 1, 1))?;
        write_resolver(&config).map(|()| config)
    };
    let layout = Layout::find();
    plain::with(&layout, programs, create, |config, api| {
        let site = Site::prepare(config, &layout, api)?;
        let facts = site.run(&cases, None)?;
        // What a kubelet has not finished is nothing to compare with. About one of 100 pods stalls there.
        let is_finished =
            |(_, facts): &(Case, Facts)| !facts.iter().any(|fact| fact.ends_with(site::NOT_REACHED));
        let (pods, stalled): (Vec<_>, Vec<_>) = cases.into_iter().zip(facts).partition(is_finished);
        for (case, _) in stalled {
            eprintln!("pod {} is left out, because it has stalled under the kubelet", case.number);
        }
        Ok(Recording { version: site.version, pods })
    })
}

/// Runs the cases of a recording under Skep. Returns a text for each one that differs.
///
/// # Errors
/// When the cluster does not start, or refuses a request.
pub fn compare_skep(recording: &Recording) -> Result<Vec<String>> {
    let adjust = |mut config: Config| {
        config.agent_args.push(format!("--resolv-conf={}", config.dir.join(RESOLV_CONF).display()));
        with_nodes(config.ipv4_only(), 1, 1)
    };
    let cluster = TestCluster::start_prepared(adjust, write_resolver)?;
    let known = Known::read()?;
    let (cases, expected): (Vec<Case>, Vec<Facts>) =
        recording.pods.iter().map(|(case, facts)| (case.clone(), known.mask(facts))).unzip();
    let site = Site::prepare(&cluster.config, &cluster.layout, &cluster.api)?;
    let found = site.run(&cases, Some((&known, &expected)))?;
    let all = cases.iter().zip(&expected).zip(&found);
    Ok(all.filter_map(|((case, expected), found)| differences(case, expected, &known.mask(found))).collect())
}
