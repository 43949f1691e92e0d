//! Who talks to whom, as `kubectl skep flows`, `top` and `map` show it. The cluster is made up, the browser is real.

use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead, BufReader};
use std::process::{Child, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sched::{CloneFlags, unshare};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use skep_tests::browser::Browser;
use skep_tests::traffic::{MadeUpCluster, plugin};
use skep_tests::{sample, until};
use xtask::layout::Layout;
use xtask::run::{captured, command};

/// Time limit for all waits.
const LIMIT: Duration = Duration::from_secs(120);

/// The plugin while it runs.
struct Running(Child);

impl Running {
    /// Starts a command of the plugin, with its errors in a file of the cluster's folder.
    fn start(cluster: &MadeUpCluster, arguments: &[&str]) -> Result<Self> {
        let errors = fs::File::create(cluster.kubeconfig().with_file_name("errors"))?;
        let mut command = plugin(&cluster.kubeconfig());
        Ok(Running(
            command.args(arguments).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(errors).spawn()?,
        ))
    }

    fn lines(&mut self) -> Result<impl Iterator<Item = String> + use<>> {
        let output = self.0.stdout.take().context("the output is already read")?;
        Ok(BufReader::new(output).lines().map_while(Result::ok))
    }

    /// Starts `kubectl skep map` and returns the page's address with it.
    fn map(cluster: &MadeUpCluster) -> Result<(Self, String)> {
        let mut running = Self::start(cluster, &["map"])?;
        let line = running.lines()?.next().with_context(|| errors(cluster))?;
        let url = line.split(' ').find(|word| word.starts_with("http:")).context(line.clone())?;
        Ok((running, url.to_owned()))
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn errors(cluster: &MadeUpCluster) -> String {
    fs::read_to_string(cluster.kubeconfig().with_file_name("errors")).unwrap_or_default()
}

/// Starts a cluster for the browser. Chromium aborts its requests when an address of the machine changes, as in the tests with nodes. Those
/// run only as root, so this thread then gets a network namespace of its own.
fn cluster_for_browser(workloads: usize, first: &str) -> Result<MadeUpCluster> {
    if nix::unistd::geteuid().is_root() {
        unshare(CloneFlags::CLONE_NEWNET)?;
        captured(command("ip").args(["link", "set", "lo", "up"]))?;
    }
    MadeUpCluster::start(workloads, first)
}

/// Opens a page and waits until it has all these texts; returns its elements.
fn page_with(browser: &mut Browser, url: &str, texts: &[&str]) -> Result<String> {
    browser.open(url)?;
    let mut page = Ok(String::new());
    let has_all = until(LIMIT, || {
        page = browser.elements();
        page.as_ref().ok().is_none_or(|page| texts.iter().all(|text| page.contains(*text)))
    });
    let page = page?;
    let missing: Vec<_> = texts.iter().filter(|text| !page.contains(**text)).collect();
    ensure!(has_all, "{missing:?} not in {page}");
    Ok(page)
}

/// For people to look at.
fn save(browser: &mut Browser, name: &str) -> Result<()> {
    browser.save_screenshots(&Layout::find().root.join("target/screenshots"), name)
}

#[test]
fn page_passes_its_own_tests_and_has_a_readable_geometry() -> Result<()> {
    let page = Layout::find().root.join("node-agent/cli/kubectl/src/map/page/index.html");
    let mut browser = Browser::start()?;
    browser.open(&format!("file://{}", page.display()))?;
    for script in ["graphs.js", "geometry.js", "tests.js"] {
        browser.run_fixture(script)?;
    }
    let (small, large) = (sample((3, 200)), sample((1, 10)));
    let results: Vec<String> =
        serde_json::from_value(browser.evaluate(&format!("runTests({small}, {large})"))?)?;
    assert!(!results.is_empty() && results.iter().all(|line| line.starts_with("passed: ")), "{results:#?}");
    Ok(())
}

#[test]
fn map_shows_workloads_with_their_figures_and_names_as_text() -> Result<()> {
    let cluster = cluster_for_browser(6, "<b>web</b>")?;
    let (_running, url) = Running::map(&cluster)?;
    let browser = &mut Browser::start()?;
    // From the second report on there are rates. Names of servers on other nodes come from the list of pods.
    let page = page_with(
        browser,
        &url,
        &[
            "4.0/s · 0.4 ms",
            "10/s · 0.4 ms",
            "50 % failed",
            "3 nodes",
            "70 req/s · 12 ms",
            "20 % 5xx",
            "99 kB/s",
            "refused by shop/only-api",
            "1 of 2 pods failing",
            "has only the last 50m0s",
        ],
    )?;
    for id in
        ["workload/shop/api", "service/shop/api", "workload/shop/db", "service/shop/queue", "outside/client"]
    {
        assert_eq!(page.matches(&format!("data-id=\"{id}\"")).count(), 1, "{id} in {page}");
    }
    assert!(page.contains("<span class=\"name\">&lt;b&gt;web&lt;/b&gt;</span>"), "{page}");
    assert!(page.contains("Deployment · 2 pods") && !page.contains("kube-dns"), "{page}");
    browser.check_geometry()?;

    // The state of the controls is in the address.
    page_with(browser, &format!("{url}#dns=1"), &["data-id=\"service/kube-system/kube-dns\""])?;
    let api = page_with(
        browser,
        &format!("{url}#selected=service%2Fshop%2Fapi"),
        &["api-7d9f8c6b5d-x0x4z", "api-7d9f8c6b5d-x1x4z"],
    )?;
    assert!(api.contains("Service · 2 pods, namespace shop"), "{api}");
    page_with(browser, &format!("{url}#selected=workload%2Fshop%2Fapi"), &["NXDOMAIN 6.0/s"])?;
    let db = [
        "POST /checkout",
        "40 % 5xx, last error 503",
        "Last hour: shop/db",
        "<span class=\"erring\">20 %",
        "Why, as of",
    ];
    page_with(browser, &format!("{url}#selected=workload%2Fshop%2Fdb"), &db)?;
    let table = page_with(
        browser,
        &format!("{url}#view=table&search=queue"),
        &["Service shop/queue", "8080/TCP", "50 %", "0.2 ms"],
    )?;
    assert!(!table.contains("Service shop/db"), "{table}");

    // A minute before the errors began, and one after: each pod had 35 requests in a second.
    let minute = |at: u32| format!("{url}#from=2026-01-01T00:{at}:00Z&until=2026-01-01T00:{}:00Z", at + 1);
    let well = page_with(
        browser,
        &minute(10),
        &["counts from 2026-01-01 00:10:00 to 00:11:00 UTC", "4,200 req · 12 ms"],
    )?;
    assert!(!well.contains("20 % 5xx") && well.contains("That hour"), "{well}");
    page_with(browser, &minute(40), &["00:40:00 to 00:41:00 UTC", "20 % 5xx"])?;
    save(browser, "past-minute")?;
    browser.check_geometry()?;

    cluster.exclude("<b>lost</b>");
    page_with(browser, &url, &["1 of 2 excluded", "Backends on &lt;b&gt;lost&lt;/b&gt; are excluded"])?;

    cluster.set_nodes(&["node-1", "node-2", "node-3"], &["node-2"]);
    page_with(browser, &url, &["1 node does not answer", "node-2 is switched off"])?;
    save(browser, "silent-node")?;
    cluster.stop();
    let lost = page_with(browser, &url, &["The connection to the cluster is broken"])?;
    assert!(!lost.contains(">quiet<"), "{lost}");
    save(browser, "lost-server")
}

#[test]
fn map_shows_five_hundred_workloads() -> Result<()> {
    let cluster = cluster_for_browser(500, &"a-long-name-".repeat(6)[..63])?;
    let (_running, url) = Running::map(&cluster)?;
    let browser = &mut Browser::start()?;
    let folded = page_with(browser, &url, &["data-id=\"namespace/team-24\"", "20 workloads", "3 nodes"])?;
    assert_eq!(folded.matches("data-id=\"namespace/").count(), 25);
    browser.evaluate("document.getElementById('fold').click()")?;
    let page = browser.elements()?;
    assert_eq!(page.matches("data-id=\"workload/").count(), 500);
    assert_eq!(page.matches("class=\"title\"").count(), 25, "a title for each namespace");
    save(browser, "500-workloads")?;
    browser.check_geometry()?;
    page_with(browser, &format!("{url}#namespaces=shop"), &["a-long-name-a-long"])?;
    save(browser, "long-name")?;
    browser.check_geometry()
}

#[test]
fn top_names_pods_and_routes_and_tells_what_is_not_known() -> Result<()> {
    let cluster = MadeUpCluster::start(11, "web")?;
    let top = |arguments: &str, code: i32, expected: &[&str]| {
        let output = plugin(&cluster.kubeconfig()).args(arguments.split(' ')).output()?;
        let text = String::from_utf8(output.stdout)?;
        let words = text.split_whitespace().collect::<Vec<_>>().join(" ");
        ensure!(output.status.code() == Some(code), "{text}{}", String::from_utf8_lossy(&output.stderr));
        ensure!(expected.iter().all(|one| words.contains(one)), "{expected:?} not in {text}");
        ensure!(text.lines().all(|line| line.chars().count() <= 80), "{text}");
        Ok(())
    };
    let rows = [
        "shop/db http 70/s 20.0% 12ms",
        "shop/search grpc 70/s ? 12ms",
        "shop/payments TCP turns 70/s ? 402ms",
        "30 waiting, the oldest for 18s",
        "100% of connections to it fail",
        "shop/api not counted",
    ];
    top("top", 0, &rows)?;
    top("top --pods --routes", 0, &["shop/db-7d9f8c6b5d-x1x4z POST /checkout 35/s 40.0% 12ms"])?;
    cluster.set_nodes(&["node-1", "node-2", "node-3"], &["node-3"]);
    top("top --since 1h", 1, &["shop/db http 70/s 8.0%", "has only the last 50m0s", "node-3 is switched off"])
}

#[test]
fn flows_follow_all_nodes_and_those_that_join() -> Result<()> {
    let cluster = MadeUpCluster::start(5, "web")?;
    cluster.set_nodes(&["node-1", "node-2", "node-3"], &["node-3"]);
    let mut running = Running::start(&cluster, &["flows", "--json", "-n", "shop", "--pod", "api"])?;
    let mut seen = BTreeSet::new();
    for line in running.lines()? {
        let event: Value = serde_json::from_str(&line)?;
        // The node does not know the pod.
        assert_eq!(event["server"]["workload"], "api", "{line}");
        assert_eq!(event["server"]["pod"], "api-7d9f8c6b5d-x1x4z", "{line}");
        seen.insert(event["node"].as_str().context("a node")?.to_owned());
        if seen.len() == 2 {
            cluster.set_nodes(&["node-1", "node-2", "node-3", "node-4"], &["node-3"]);
        }
        if seen.len() == 3 {
            break;
        }
    }
    assert_eq!(seen.into_iter().collect::<Vec<_>>(), ["node-1", "node-2", "node-4"], "{}", errors(&cluster));
    let errors = errors(&cluster);
    assert_eq!(errors.matches("node-3 cannot be followed").count(), 1, "{errors}");
    Ok(())
}

#[test]
fn flows_of_the_last_minutes_are_merged_and_what_is_missing_is_told() -> Result<()> {
    let cluster = MadeUpCluster::start(5, "web")?;
    let mut running = Running::start(&cluster, &["flows", "--since", "10m"])?;
    let expected =
        [1, 3, 11, 13].map(|at| format!("01-01 00:00:{at:02} node node-{} → 192.0.2.1:80 refused", at % 10));
    assert_eq!(running.lines()?.collect::<Vec<_>>(), expected, "{}", errors(&cluster));
    assert_eq!(running.0.wait()?.code(), Some(1));
    let errors = errors(&cluster);
    assert!(errors.starts_with("node-1 has only the last 3m0s of this period. This concerns 2"), "{errors}");
    assert!(
        errors.lines().any(|line| line.contains("node-2") && line.contains("the agent is busy")),
        "{errors}"
    );
    Ok(())
}

#[test]
fn flows_end_without_an_error_when_nobody_wants_more() -> Result<()> {
    let cluster = MadeUpCluster::start(5, "web")?;
    let mut running = Running::start(&cluster, &["flows", "--node", "node-1"])?;
    let mut lines = running.lines()?;
    let line = lines.next().with_context(|| errors(&cluster))?;
    assert!(
        line.contains(
            "shop/web-7d9f8c6b5d-x0x4z → Service shop/api (api-7d9f8c6b5d-x1x4z:8080) connected in 0.4 ms"
        ),
        "{line}"
    );
    assert!(!line.contains('\x1b'), "colors without a terminal: {line:?}");
    kill(Pid::from_raw(running.0.id().try_into()?), Signal::SIGINT)?;
    assert!(lines.all(|line| line.contains("connected in")), "a line was cut off");
    assert_eq!((running.0.wait()?.code(), errors(&cluster).as_str()), (Some(0), ""));

    let mut running = Running::start(&cluster, &["flows"])?;
    // As `head` does.
    assert!(running.lines()?.next().is_some(), "{}", errors(&cluster));
    assert_eq!((running.0.wait()?.code(), errors(&cluster).as_str()), (Some(0), ""));
    Ok(())
}
