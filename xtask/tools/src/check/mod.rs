//! `cargo xtask check`: builds, lints and tests only what an edit needs.

mod selection;

use std::collections::BTreeSet;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use clap::Args;

use crate::layout::Layout;
use crate::nextest::costs::{Cost, Costs};
use crate::nextest::needs::Need;
use crate::nextest::{self, Nextest, SLOW};
use crate::run::{cargo, command, text};
use crate::workspace::Workspace;
use crate::{lints, prereq};
use selection::Crates;

/// Build, lint and test only what an edit needs.
///
/// Without a crate, it checks the crates that differ from the branch main. Tests
/// in modules named `slow` run only if a filter selects them.
#[derive(Args)]
#[command(verbatim_doc_comment)]
pub struct CheckArgs {
    /// A crate, such as `skep-pods` or `pods`, or the path of a file in it.
    #[arg(value_name = "CRATE")]
    package: Option<String>,
    /// Run only the tests whose names contain this text.
    filter: Option<String>,
    /// Also check the crates that use these crates.
    #[arg(long)]
    dependents: bool,
    /// Repeat the tests that failed last, one at a time.
    #[arg(long, conflicts_with_all = ["package", "dependents"])]
    failed: bool,
    /// Arguments for nextest, such as `--no-capture`.
    #[arg(last = true, value_name = "NEXTEST")]
    more: Vec<String>,
}

/// Runs the command.
///
/// # Errors
/// When the build or a test fails, and for a warning.
pub fn run(layout: &Layout, args: &CheckArgs) -> Result<()> {
    let (begun, workspace, last) = (Instant::now(), Workspace::read(layout)?, Costs::last(layout));
    let mut crates = match &args.package {
        Some(word) => Crates::from([selection::named(&workspace, word)?]),
        None if args.failed => last.failed().map(Cost::package).collect(),
        None => changed_crates(layout, &workspace)?,
    };
    let remedy = "name a crate, or run `cargo xtask test`";
    ensure!(!crates.is_empty() || !args.failed, "no test failed in the last run: {remedy}");
    ensure!(!crates.is_empty(), "no crate differs from main: {remedy}");
    if args.dependents {
        crates = selection::with_dependents(&workspace, crates);
    }
    eprintln!("... checking {}", Vec::from_iter(crates.iter().copied()).join(", "));

    prereq::ensure(&[prereq::BUILD])?;
    let mut build = cargo();
    // Also without their tests: only that build warns of code that nothing but a test uses.
    build
        .current_dir(&layout.root)
        .args(["build", "--locked", "--all-targets"])
        .args(selection::packages(&crates));
    lints::build(&mut build)?;
    let needs = BTreeSet::from_iter(crates.iter().flat_map(|name| Need::of(name)));
    needs.iter().try_for_each(|need| need.provide(layout))?;

    let nextest = Nextest::new(layout)?;
    let run = || {
        let mut tests = nextest.command(skep_testing::run::is_long())?;
        tests.args(selection::packages(&crates)).args(which_tests(args, &last)).args(&args.more);
        // Beside a build that has passed, cargo would only repeat its warnings.
        nextest::run(tests.arg("--cargo-quiet").env("NEXTEST_STATUS_LEVEL", "slow"))
    };
    let tested = if needs.contains(&Need::Ebpf) { nextest::with_bpf_pool(layout, run) } else { run() };
    let (costs, skips) = (nextest.save_costs()?, nextest.skips()?);
    skips.paragraphs().for_each(|paragraph| println!("\n{paragraph}"));
    let failed = costs.failed().count();
    ensure!(failed == 0, "tests that failed: {failed}; `cargo xtask check --failed` repeats them");
    match &args.filter {
        Some(filter) if costs.count() == 0 => {
            tested.with_context(|| format!("no test with `{filter}` in its name has run"))
        }
        None if args.failed && costs.count() == 0 => {
            tested.context("the tests that failed last no longer run: name a crate")
        }
        _ => tested,
    }?;
    lints::deny_warnings(&mut build)?;
    let (passed, seconds) = (costs.count().saturating_sub(skips.count()), begun.elapsed().as_secs_f64());
    println!("ok  no warnings; tests: {passed} passed, {} cannot run here ({seconds:.1} s)", skips.count());
    Ok(())
}

/// nextest's arguments that select the tests, and say how many run at once.
fn which_tests(args: &CheckArgs, last: &Costs) -> Vec<String> {
    let only = |filter| vec!["--filterset".to_owned(), filter];
    let (tests, threads) = match &args.filter {
        _ if args.failed => {
            let one = |Cost { program, test, .. }: &Cost| format!("binary_id(={program}) and test(={test})");
            (last.failed().map(one).flat_map(only).collect(), "--test-threads=1".to_owned())
        }
        Some(filter) => (vec![filter.clone()], nextest::slots(2)),
        // A crate may have no tests. A filter that matches none is a mistake.
        None => {
            ([only(format!("not {SLOW}")), vec!["--no-tests=warn".to_owned()]].concat(), nextest::slots(2))
        }
    };
    let has_threads = args
        .more
        .iter()
        .any(|word| ["--no-capture", "--test-threads", "-j"].iter().any(|flag| word.starts_with(flag)));
    tests.into_iter().chain((!has_threads).then_some(threads)).collect()
}

/// The crates with files that differ from the commit at which this branch left main.
fn changed_crates<'a>(layout: &Layout, workspace: &'a Workspace) -> Result<Crates<'a>> {
    let git = |arguments: &[&str]| text(command("git").current_dir(&layout.root).args(arguments));
    let base = git(&["merge-base", "HEAD", "main"]).or_else(|_| git(&["merge-base", "HEAD", "origin/main"]));
    let base = base.context("cannot compare this checkout with the branch main: name a crate")?;
    let changed = git(&["diff", "-z", "--name-only", "--no-renames", base.trim()])?
        + &git(&["ls-files", "-z", "--others", "--exclude-standard"])?;
    let (mut crates, mut others) = (Crates::new(), Vec::new());
    for file in changed.split_terminator('\0') {
        match selection::owner(workspace, file).filter(|_| !file.ends_with(".md")) {
            Some(name) => _ = crates.insert(name),
            None => others.push(file),
        }
    }
    if let [first, more @ ..] = &others[..] {
        let more = if more.is_empty() { String::new() } else { format!(" and {} more", more.len()) };
        eprintln!("not checked, because only the gate does: {first}{more}");
    }
    Ok(crates)
}
