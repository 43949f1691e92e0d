//! `kubectl skep check ingresses`: what the gateway would make of the Ingresses of a cluster or of files.

mod files;
mod verdict;

use crate::Output;
use crate::exit::ExitCodes;
use crate::manifests::{self, Manifests};
use crate::output::{self, fill, printable_line};
use anyhow::{Context as _, Result, bail};
use serde_json::{Value, json};
use skep_client::{Client as _, HttpClient, ListOptions};
use skep_routes::{Key, Kind};
use std::path::PathBuf;
use verdict::{Objects, Outcome, Report};

/// Objects on one page of a list.
const PAGE: usize = 500;

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Subject {
    /// Say for each Ingress what Skep's gateway would serve, ignore or refuse.
    ///
    /// Reads any cluster, or files, and changes nothing. All classes count as Skep's. Exits with code 1 unless all Ingresses are served as
    /// written. Requires permission to list ingresses, ingressclasses and services in all namespaces; with permission to get the Secrets
    /// that they name, those are checked, too.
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
    objects.assume_backends();
    let plan = objects.plan(&options.classes, &options.annotations);
    show(&objects.report(&plan, None), options)
}

/// Checks a cluster, and shows the Ingresses of one namespace or of all.
pub(crate) async fn of_cluster(
    client: &HttpClient,
    options: &Options,
    namespace: Option<&str>,
) -> Result<()> {
    let mut objects = Objects::default();
    for kind in [Kind::Ingress, Kind::IngressClass, Kind::Service, Kind::Middleware] {
        let (collection, mut page) =
            (kind.collection(), ListOptions { limit: PAGE, ..ListOptions::default() });
        loop {
            let list = match client.list(&collection, &page).await {
                Err(status) if kind.is_custom() && matches!(status.code, 403 | 404) => break,
                list => list.with_context(|| {
                    format!(
                        "cannot list {} in all namespaces; files can be checked with -f",
                        collection.resource
                    )
                })?,
            };
            list.items.iter().for_each(|object| objects.add(kind, object.value()));
            page.continue_token = list.continue_token;
            if page.continue_token.is_none() {
                break;
            }
        }
    }
    let plan = objects.plan(&options.classes, &options.annotations);
    let mut knows_secrets = true;
    for Key { kind, name } in plan.references() {
        match client.get(&kind.collection().item(&name.namespace, &name.name)).await {
            Ok(object) => objects.add(*kind, object.value()),
            Err(status) => knows_secrets &= status.is_not_found(),
        }
    }
    objects.has_all_secrets = knows_secrets;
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
            format!(
                "{:#}\n",
                json!({"items": report.verdicts.iter().map(item).collect::<Value>(), "notes": report.notes})
            )
        }
    };
    output::write(&mut std::io::stdout(), &text)?;
    match report.verdicts.iter().filter(|one| one.outcome != Outcome::Served).count() {
        _ if report.verdicts.is_empty() => bail!("there is no Ingress of networking.k8s.io/v1 to check"),
        0 => Ok(()),
        count => {
            let all = report.verdicts.len();
            Err(options.codes.problem(format!("{count} of {all} Ingresses would not be served as written")))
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
    text.extend(report.notes.iter().map(|note| format!("\n{}\n", fill("Note: ", &printable_line(note)))));
    let count = |outcome| report.verdicts.iter().filter(|one| one.outcome == outcome).count();
    let [served, partly, refused] = [Outcome::Served, Outcome::Partly, Outcome::Refused].map(count);
    text + &format!("\n{served} served as written, {partly} in part, {refused} refused.\n")
}

#[cfg(test)]
mod tests {
    #[test]
    fn an_annotation_of_the_class_needs_its_prefix() {
        let accepted = ["gateway.skep.dev/hsts=max-age=1", "hsts=a/b", "gateway.skep.dev/hsts"];
        assert_eq!(accepted.map(|text| super::pair(text).is_ok()), [true, false, false]);
    }
}
