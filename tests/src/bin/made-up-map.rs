//! Shows `kubectl skep map` with a made-up cluster, to look at the page: `cargo run -p skep-tests --bin made-up-map -- 500` has 500
//! workloads, without a number there are 5. With `--exclude NAME`, the nodes exclude a machine with that name. Further arguments are those
//! of `kubectl skep map`, such as `--open`.

use anyhow::{Context, Result};
use skep_tests::traffic::MadeUpCluster;
use xtask::run::{cargo, passthrough};

fn main() -> Result<()> {
    let mut arguments: Vec<String> = std::env::args().skip(1).collect();
    let workloads = match arguments.first().is_some_and(|first| !first.starts_with('-')) {
        true => arguments.remove(0).parse().context("the number of workloads")?,
        false => 5,
    };
    let cluster = MadeUpCluster::start(workloads, "web")?;
    if let Some(at) = arguments.iter().position(|argument| argument == "--exclude") {
        cluster.exclude(arguments.get(at + 1).context("--exclude needs the name of a machine")?);
        arguments.drain(at..=at + 1);
    }
    let mut plugin = cargo();
    plugin.args(["run", "--quiet", "--package", "skep-kubectl", "--", "map", "--kubeconfig"]);
    passthrough(plugin.arg(cluster.kubeconfig()).args(arguments))
}
