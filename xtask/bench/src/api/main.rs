//! `cargo xtask bench api`: throughput, CPU time and memory of an API server under load.
//!
//! The client runs on the same CPUs, so throughput depends on both. The server's CPU time per request does not. Responses are
//! read, but not parsed.

mod costly;
mod load;
mod scale;
mod usage;
mod webhooks;

use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use load::Target;
use usage::Usage;
use webhooks::Webhook;

const USAGE: &str = "usage: skep-bench-api KUBECONFIG URL CABUNDLE PID..., with a webhook that allows everything with a warning, and \
                     the processes of the server; or skep-bench-api KUBECONFIG --costly SECONDS; or skep-bench-api scale --help";

/// Rounds of creations: number of parallel clients, and of created pods.
const CREATES: &[(u64, u64)] = &[(1, 1_000), (16, 3_000), (64, 6_000)];
/// Number of gets by 64 clients.
const GETS: u64 = 20_000;
/// Number of lists of all pods.
const LISTS: u64 = 10;
/// Number of watches.
const WATCHERS: u64 = 1_000;
/// Number of changes that are sent to all watches, one after the other.
const EVENTS: u64 = 200;

fn main() -> ExitCode {
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("skep-bench-api: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run() -> Result<()> {
    let mut words = std::env::args().skip(1);
    let kubeconfig = words.next().context(USAGE)?;
    if kubeconfig == "scale" {
        return scale::run();
    }
    let url = words.next().context(USAGE)?;
    if url == "--costly" {
        let duration = Duration::from_secs(words.next().context(USAGE)?.parse().context(USAGE)?);
        return tokio::runtime::Runtime::new()?.block_on(costly::measure(Path::new(&kubeconfig), duration));
    }
    let webhook = Webhook { url, authority: words.next().context(USAGE)? };
    let pids = words.map(|word| word.parse().with_context(|| word)).collect::<Result<Vec<u32>>>()?;
    if pids.is_empty() {
        bail!(USAGE);
    }
    tokio::runtime::Runtime::new()?.block_on(measure(Path::new(&kubeconfig), &webhook, &Usage::of(pids)))
}

async fn measure(kubeconfig: &Path, webhook: &Webhook, usage: &Usage) -> Result<()> {
    let target = Target::open(kubeconfig).await?;
    for &(clients, creates) in CREATES {
        let spent = usage.measure(load::create(&target, clients, creates)).await?;
        print(&format!("create, {clients} clients"), creates as f64 / spent.seconds, "1/s");
        print(&format!("CPU time per create, {clients} clients"), spent.micros(creates), "µs");
    }
    let spent = usage.measure(load::get(&target, 64, GETS)).await?;
    print("get, 64 clients", GETS as f64 / spent.seconds, "1/s");
    print("CPU time per get, 64 clients", spent.micros(GETS), "µs");

    let pods: u64 = CREATES.iter().map(|(_, creates)| creates).sum();
    let spent = usage.measure(load::list(&target, LISTS, pods)).await?;
    print(&format!("list of {pods} pods, median"), load::median(spent.result.clone()), "ms");
    print(&format!("CPU time per list of {pods} pods"), spent.micros(LISTS), "µs");

    let mut watchers = load::watch(&target, WATCHERS).await?;
    let spent = usage.measure(load::send_events(&target, &mut watchers, EVENTS)).await?;
    print(
        &format!("time until the last of {WATCHERS} watchers received an event, median"),
        load::median(spent.result.clone()),
        "ms",
    );
    print(&format!("CPU time per event to {WATCHERS} watchers"), spent.micros(EVENTS), "µs");
    print(&format!("resident memory with {pods} pods"), usage.resident()?, "MiB");
    drop(watchers);

    let others = webhooks::OTHERS;
    let ratios = webhooks::beside_others(&target, webhook, usage).await?;
    let name = format!(
        "create beside {others} webhook configurations that do not match / without, CPU time, median"
    );
    print(&name, load::median(ratios), "");
    let times = webhooks::allowed(&target, webhook).await?;
    print("create that a webhook allows, median", load::median(times), "ms");
    Ok(())
}

fn print(name: &str, value: f64, unit: &str) {
    println!("{}", serde_json::json!({"name": name, "value": value, "unit": unit}));
}
