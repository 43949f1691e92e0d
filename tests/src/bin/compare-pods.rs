//! Runs the pods of `skep_tests::pods` under a kubelet and under Skep's agent, and prints where they differ.

use std::path::PathBuf;

use anyhow::{Result, ensure};
use clap::Parser;
use skep_tests::pods::{self, Case, Recording};

/// Run generated pods under a kubelet and under Skep, and print where they differ.
#[derive(Parser)]
struct Options {
    /// The folder with etcd and the programs of Kubernetes.
    #[arg(long, value_name = "DIR", required_unless_present_any = ["replay", "print"])]
    against: Option<PathBuf>,
    /// Use the results that --record has written, instead of a kubelet.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["against", "seed", "pods", "sample"])]
    replay: Option<PathBuf>,
    /// Chooses the pods.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// The number of pods.
    #[arg(long, default_value_t = 300)]
    pods: usize,
    /// Only the pods with these numbers, separated by commas.
    #[arg(long, value_name = "NUMBERS", value_delimiter = ',')]
    only: Vec<usize>,
    /// Only the pods that the gate runs.
    #[arg(long, conflicts_with_all = ["only", "pods"])]
    sample: bool,
    /// Write the kubelet's results to a file.
    #[arg(long, value_name = "FILE", requires = "against")]
    record: Option<PathBuf>,
    /// Print the pods instead of running them.
    #[arg(long, conflicts_with_all = ["against", "replay"])]
    print: bool,
}

fn main() -> Result<()> {
    let options = Options::parse();
    let numbers = match &options.only[..] {
        [] if options.sample => pods::sample(),
        [] => (0..options.pods).collect(),
        only => only.to_vec(),
    };
    let cases = Vec::from_iter(numbers.into_iter().map(|number| Case::new(options.seed, number)));
    let mut recording = match (&options.against, &options.replay) {
        (Some(programs), _) => pods::record_kubelet(programs, cases)?,
        (None, Some(file)) => Recording::read(file)?,
        (None, None) => {
            cases.iter().for_each(|case| println!("{:#}", case.pod));
            return Ok(());
        }
    };
    if let Some(file) = &options.record {
        recording.write(file)?;
    }
    recording.pods.retain(|(case, _)| options.only.is_empty() || options.only.contains(&case.number));
    ensure!(!recording.pods.is_empty(), "no pod is selected");
    let found = pods::compare_skep(&recording)?;
    found.iter().for_each(|difference| println!("{difference}"));
    let facts: usize = recording.pods.iter().map(|(_, facts)| facts.len()).sum();
    let (count, version) = (recording.pods.len(), &recording.version);
    let summary = format!("{} of {count} pods with {facts} facts differ from kubelet {version}", found.len());
    ensure!(found.is_empty(), summary);
    println!("{summary}");
    Ok(())
}
