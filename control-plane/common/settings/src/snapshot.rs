//! The commands of `skep snapshot` for single objects, which it passes on to `skep-server snapshot`.

use std::path::PathBuf;

/// The commands.
#[derive(Debug, clap::Subcommand)]
pub enum ObjectCommand {
    /// List this server's snapshots, and the deleted namespaces of which it has a copy
    List,
    /// List or print the objects in a snapshot
    Get {
        /// A kind to list, or an object to print [default: list all objects]
        #[arg(value_name = "KIND[/NAME]")]
        what: Option<String>,
        /// Where the objects are.
        #[command(flatten)]
        source: ObjectSource,
        /// Output format [default: yaml for an object, else name]
        #[arg(short, long, value_name = "FORMAT", value_parser = ["name", "yaml", "json"])]
        output: Option<String>,
    },
    /// Create a namespace or an object in the running cluster again, with its volumes; exits with 3 if something is missing afterwards
    BringBack(BringBack),
}

/// Where objects are looked for.
#[derive(Debug, clap::Args)]
pub struct ObjectSource {
    /// Namespace [default: default for an object, all for a list]
    #[arg(short, long, value_name = "NAME")]
    pub namespace: Option<String>,
    /// A snapshot, or a folder for the newest one there [default: this server's newest snapshot or copy of a deleted namespace that has
    /// the object]
    #[arg(long, value_name = "PATH|URL")]
    pub from: Option<PathBuf>,
}

/// The flags of `bring-back`.
#[derive(Debug, clap::Args)]
pub struct BringBack {
    /// The object, such as namespace/shop or configmap/settings
    #[arg(value_name = "KIND/NAME")]
    pub what: String,
    /// Where the object is.
    #[command(flatten)]
    pub source: ObjectSource,
    /// Replace the object, or the objects of the namespace, if they exist. Claims, pods and Jobs are never replaced
    #[arg(long)]
    pub overwrite: bool,
    /// If the data of a volume is gone, let its workloads start with a new, empty one
    #[arg(long)]
    pub empty_volumes: bool,
}
