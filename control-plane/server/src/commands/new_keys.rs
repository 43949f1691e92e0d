//! The command for a server whose keys are lost.

use crate::data_dir::{has_had_others, lost_keys};
use anyhow::{Context, ensure};
use clap::Args;
use skep_apiserver::encryption;
use skep_pki::Pki;
use skep_store::{DataDir, Store};
use std::path::PathBuf;

/// Creates the keys that an only server has lost.
#[derive(Args, Debug)]
pub(crate) struct NewKeysCommand {
    /// Data directory of the server
    #[arg(long, value_name = "DIR", default_value = "/var/lib/skep")]
    data_dir: PathBuf,
}

impl NewKeysCommand {
    /// Runs the command.
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let dir = &self.data_dir;
        let (store, keys) = (dir.join("store"), dir.join("pki"));
        ensure!(Store::has_data(&store), "{} has no data: name the server's in --data-dir", dir.display());
        let lost = lost_keys(dir)?;
        ensure!(!lost.is_empty(), "no key is missing: to replace keys, run `skep-server rotate`");
        ensure!(
            !has_had_others(dir),
            "all servers of a cluster need the same keys: copy them from another server, or restore a snapshot"
        );
        let locked = DataDir::lock(&store).context("stop the server first")?;
        encryption::check_key_file(dir, locked.format())?;
        crate::private::restrict_data_dir(dir);
        for stem in &lost {
            // The public half of a lost key prevents a new one.
            let public = keys.join(stem).with_extension(if *stem == "sa" { "pub" } else { "crt" });
            if public.exists() {
                std::fs::remove_file(&public)
                    .with_context(|| format!("cannot remove {}", public.display()))?;
            }
        }
        Pki::open_or_create(&keys, jiff::Timestamp::now())?.service_account_key()?;
        println!("The server has new keys: start it.");
        if lost.contains(&"ca") {
            println!(
                "- Replace your copies of its kubeconfig.\n\
                 - For the node of this machine, remove {}, and restart\n  skep-agent and skep-dns.\n\
                 - On the other nodes, run `skep reset`, and join them again.",
                dir.join("node").display()
            );
        }
        println!("- Restart the pods that use the API, and replace tokens that you have copied.");
        Ok(())
    }
}
