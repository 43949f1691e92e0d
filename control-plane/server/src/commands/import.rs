//! The command that reads a cluster of another distribution.

use super::progress::Progress;
use crate::signals::StopSignals;
use crate::stored_settings::{self, Record, Values};
use anyhow::{Result, bail};
use clap::Args;
use skep_client::net::ProxyVariables;
use skep_client::{Config, HttpClient, Overrides};
use skep_import::{Options, Report};
use skep_settings::import::{ImportFlags, PROBLEMS_FOUND};

/// Reads another cluster.
#[derive(Args, Debug)]
pub(crate) struct ImportCommand {
    #[command(flatten)]
    flags: ImportFlags,
}

/// Says why a server would not start with a value of a setting.
pub(crate) type Check = fn(&str, &str) -> Result<()>;

fn store_settings(values: Values) -> Result<skep_import::Record> {
    let mut record = Record::new(&[]);
    record.values = values;
    Ok((stored_settings::KEY.into(), serde_json::to_vec(&record)?.into()))
}

impl ImportCommand {
    /// Runs the command.
    pub(crate) fn run(self, check_setting: Check) -> Result<()> {
        let report = crate::new_runtime()?.block_on(self.import(check_setting))?;
        print!("{report}");
        if report.has_problems() {
            let outcome = if self.flags.output.is_some() { "No snapshot was written. " } else { "" };
            println!("\n{outcome}Solve each problem, or accept it with --accept CODE.");
            std::process::exit(PROBLEMS_FOUND);
        }
        if let Some(file) = self.flags.output {
            println!(
                "\nThe snapshot has all Secrets: protect it like a password. Stop the old cluster,\nthen run on the first server:\n\n  \
                 skep init --from {}",
                file.display()
            );
        }
        Ok(())
    }

    async fn import(&self, check_setting: Check) -> Result<Report> {
        let ImportFlags { kubeconfig, context, output, accept, keep_network, .. } = &self.flags;
        let options = Options { keep_network: *keep_network, check_setting, store_settings };
        let proxy_variables = ProxyVariables::read(|name| std::env::var(name).ok());
        let overrides = Overrides { context: context.clone(), proxy_variables, ..Overrides::default() };
        let config = Config::with_overrides(std::slice::from_ref(kubeconfig), overrides)?;
        if let Some(name) = config.ignored_proxy_variable() {
            eprintln!("warning: {name} is ignored: set it to a URL with http:// or socks5://");
        }
        let client = HttpClient::new(&config, "skep-import")?;
        let (mut signals, progress) = (StopSignals::new()?, Progress::new());
        let progress =
            |resource: &str, objects| progress.show(&format!("{objects} objects read: {resource}"));
        tokio::select! {
            report = skep_import::import(&client, output.as_deref(), options, accept, progress) => report,
            // So that the temporary files are removed.
            () = signals.next() => bail!("interrupted; nothing was written"),
        }
    }
}
