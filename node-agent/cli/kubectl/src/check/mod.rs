//! `kubectl skep check ingresses`: what the gateway would make of the Ingresses of a cluster or of files.

mod classes;
mod cluster;
mod files;
mod former;
mod settings;
mod sources;
#[cfg(test)]
mod tests;
mod verdict;

use crate::Output;
use crate::exit::{ExitCodes, INCOMPLETE};
use crate::manifests::{self, Manifests};
use crate::output::{self, fill, printable_line};
use anyhow::{Result, bail};
use serde_json::{Value, json};
use skep_client::HttpClient;
use skep_routes::NGINX_PREFIX as NGINX;
use std::path::PathBuf;
use verdict::{Outcome, Report};

/// The annotations of ingress-nginx that list the admitted clients.
const ALLOWLISTS: [&str; 2] = ["allowlist-source-range", "whitelist-source-range"];

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Subject {
    /// Say for each Ingress what Skep's gateway would serve, ignore or refuse.
    ///
    /// Reads any cluster, or files, and changes nothing. All classes count as Skep's. Exits with code 0 only if all Ingresses are served as
    /// written, no object or setting of another controller is lost, and everything could be read. Requires permission to list ingresses,
    /// ingressclasses, services, configmaps, deployments, daemonsets and the other controller's kinds in all namespaces, and to get the
    /// Secrets that Ingresses name.
    #[command(alias = "ingress")]
    Ingresses(Options),
}

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// Read this file or directory instead of the cluster, or - for standard input; can be repeated.
    #[arg(short, long = "filename", value_name = "PATH")]
    pub(crate) files: Vec<PathBuf>,
    /// Check only the Ingresses of this class; can be repeated.
    #[arg(long = "class", value_name = "NAME")]
    classes: Vec<String>,
    /// Assume that each IngressClass has this annotation; can be repeated.
    #[arg(long = "class-annotation", value_name = "KEY=VALUE", value_parser = pair)]
    annotations: Vec<(String, String)>,
    /// Accept the loss of this setting of the former controller; can be repeated.
    #[arg(long = "ignore-setting", value_name = "NAME", allow_hyphen_values = true)]
    ignored: Vec<String>,
    /// Output format.
    #[arg(short, long, default_value = "table")]
    output: Output,
    #[command(flatten)]
    codes: ExitCodes,
}

fn pair(text: &str) -> Result<(String, String), &'static str> {
    // A key without its prefix would have no effect.
    let pair = text.split_once('=').filter(|(key, _)| key.contains('/'));
    pair.map(|(key, value)| (key.to_owned(), value.to_owned()))
        .ok_or("write it as KEY=VALUE with the whole key, such as gateway.skep.dev/external-names=true")
}

/// Checks files. Objects without a namespace are in `namespace`.
pub(crate) fn of_files(options: &Options, namespace: Option<&str>) -> Result<()> {
    let mut found = Manifests::default();
    options.files.iter().try_for_each(|path| manifests::read(path, &mut found))?;
    let mut objects = files::objects(found, namespace.unwrap_or("default"));
    objects.former.ignore(&options.ignored);
    let plan = objects.plan(&options.classes, &options.annotations);
    show(&objects.report(&plan, None), options)
}

/// Checks a cluster, and shows the Ingresses of one namespace or of all.
pub(crate) async fn of_cluster(
    client: &HttpClient,
    options: &Options,
    namespace: Option<&str>,
) -> Result<()> {
    let mut objects = cluster::objects(client).await?;
    objects.former.ignore(&options.ignored);
    let plan = objects.plan(&options.classes, &options.annotations);
    cluster::add_secrets(client, &plan, &mut objects).await;
    show(&objects.report(&plan, namespace), options)
}

fn show(report: &Report, options: &Options) -> Result<()> {
    let text = match options.output {
        Output::Table => table(report),
        Output::Json => {
            let item = |one: &verdict::Verdict| {
                let problems: Value = one
                    .problems
                    .iter()
                    .map(|one| json!({"reason": one.reason, "message": one.message}))
                    .collect();
                json!({"namespace": *one.name.namespace, "name": *one.name.name, "outcome": one.outcome.word(), "problems": problems})
            };
            let Report { verdicts, problems, unchecked, notes } = report;
            let items: Value = verdicts.iter().map(item).collect();
            let notes = Vec::from_iter(unchecked.iter().chain(problems).chain(notes));
            let all = json!({"items": items, "problems": problems, "unchecked": unchecked, "notes": notes});
            format!("{all:#}\n")
        }
    };
    output::write(&mut std::io::stdout(), &text)?;
    result(report, options.codes)
}

/// How the command ends.
fn result(report: &Report, codes: ExitCodes) -> Result<()> {
    match report.verdicts.iter().filter(|one| one.outcome != Outcome::Served).count() {
        _ if report.verdicts.is_empty() => bail!("there is no Ingress of networking.k8s.io/v1 to check"),
        _ if !report.is_complete() => bail!(INCOMPLETE),
        0 if report.problems.is_empty() => Ok(()),
        0 => {
            Err(codes.problem("other objects than Ingresses have problems; the output lists them".to_owned()))
        }
        count => {
            let all = report.verdicts.len();
            Err(codes.problem(format!("{count} of {all} Ingresses would not be served as written")))
        }
    }
}

fn table(report: &Report) -> String {
    let mut text = String::new();
    for one in &report.verdicts {
        text += &format!("{:<9}{}\n", one.outcome.word(), printable_line(&one.name.to_string()));
        text.extend(
            one.problems.iter().map(|problem| fill("  - ", &printable_line(&problem.message)) + "\n"),
        );
    }
    for (title, all) in
        [("Problem: ", &report.problems), ("Unknown: ", &report.unchecked), ("Note: ", &report.notes)]
    {
        text.extend(all.iter().map(|one| format!("\n{}\n", fill(title, &printable_line(one)))));
    }
    let count = |outcome| report.verdicts.iter().filter(|one| one.outcome == outcome).count();
    let [served, partly, refused, unknown] =
        [Outcome::Served, Outcome::Partly, Outcome::Refused, Outcome::Unknown].map(count);
    text += &format!("\n{served} served as written, {partly} in part, {refused} refused");
    text.extend((unknown > 0).then(|| format!(", {unknown} unknown")));
    text + match (report.is_complete(), report.problems.is_empty()) {
        (false, _) => ".\nThe check is incomplete.\n",
        (true, false) => ".\nThe problems of other objects may affect any Ingress.\n",
        (true, true) => ".\n",
    }
}
