//! The command line of `skep import`, which passes it on to `skep-server import`.

use std::path::PathBuf;

/// Exit code if something would not work on Skep. 1 means that the cluster could not be read.
pub const PROBLEMS_FOUND: i32 = 3;

/// The flags of the command.
#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("action").args(["check", "output"]).required(true))]
pub struct ImportFlags {
    /// Kubeconfig of an administrator of the old cluster, which is only read
    #[arg(long, value_name = "FILE")]
    pub kubeconfig: PathBuf,
    /// Context in the kubeconfig; default: its current one
    #[arg(long, value_name = "NAME")]
    pub context: Option<String>,
    /// Only say what would not work on Skep; exits with 3 if there is anything
    #[arg(long)]
    pub check: bool,
    /// Write a snapshot for `skep init --from`; writes nothing and exits with 3 while a problem is neither solved nor accepted
    #[arg(short, long, value_name = "FILE")]
    pub output: Option<PathBuf>,
    /// Go on despite the problems with these codes, which the report shows (repeatable)
    #[arg(long, value_name = "CODE[,CODE]", value_delimiter = ',')]
    pub accept: Vec<String>,
    /// Keep the old cluster's CNI plugin, such as Cilium, Calico or Flannel, in place of Skep's pod network
    #[arg(long)]
    pub keep_network: bool,
}
