//! All pages of a list have the same resource version, whatever is written meanwhile.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use anyhow::{Context, Result};
use serde_json::json;
use skep_tests::{TestCluster, sample};
use xtask::api::Api;

const COLLECTION: &str = "/api/v1/namespaces/default/configmaps";
/// Parallel writers that fill the collection.
const WRITERS: usize = 8;
/// Objects per page.
const PAGE: usize = 500;

fn create(api: &Api, name: &str) -> Result<()> {
    let object =
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": {"k": "v"}});
    api.create(COLLECTION, &object)?.success().map(drop)
}

/// Creates and deletes objects in the listed collection until `stop` is set, and counts these `rounds`.
fn write_meanwhile(api: &Api, count: usize, rounds: &AtomicUsize, stop: &AtomicBool) -> Result<()> {
    while !stop.load(Ordering::Relaxed) {
        let round = rounds.fetch_add(1, Ordering::Relaxed);
        create(api, &format!("m-{:06}-between", round * 7_919 % count))?;
        api.delete(&format!("{COLLECTION}/m-{:06}", round * 104_729 % count))?;
    }
    Ok(())
}

#[test]
fn pages_are_consistent_during_writes() -> Result<()> {
    let count = sample((6_000, 100_000));
    let cluster = TestCluster::start_control_plane()?;
    let kubeconfig = cluster.config.kubeconfig();
    std::thread::scope(|scope| -> Result<()> {
        let writers: Vec<_> = (0..WRITERS)
            .map(|writer| {
                let api = Api::open(&kubeconfig);
                scope.spawn(move || -> Result<()> {
                    let api = api?;
                    (writer..count)
                        .step_by(WRITERS)
                        .try_for_each(|number| create(&api, &format!("m-{number:06}")))
                })
            })
            .collect();
        writers
            .into_iter()
            .try_for_each(|writer| writer.join().map_err(|_| anyhow::anyhow!("a writer panicked"))?)
    })?;
    let (rounds, stop) = (AtomicUsize::new(0), AtomicBool::new(false));
    let api = Api::open(&kubeconfig)?;
    std::thread::scope(|scope| -> Result<()> {
        let writer = scope.spawn(|| write_meanwhile(&api, count, &rounds, &stop));
        let result = check_pages(&cluster, count, &rounds);
        stop.store(true, Ordering::Relaxed);
        writer.join().map_err(|_| anyhow::anyhow!("the writer panicked"))??;
        result
    })
}

/// Reads all pages, with a whole round of writes after each, and compares them with a complete list of the same resource version.
fn check_pages(cluster: &TestCluster, count: usize, rounds: &AtomicUsize) -> Result<()> {
    let (mut names, mut versions, mut token) = (Vec::new(), BTreeSet::new(), String::new());
    let mut pages = 0;
    loop {
        let list = cluster.api.get(&format!("{COLLECTION}?limit={PAGE}&continue={token}"))?.success()?;
        let items = list["items"].as_array().context("items")?;
        let version = list["metadata"]["resourceVersion"].as_str().context("a version")?.to_owned();
        names.extend(items.iter().filter_map(|item| item["metadata"]["name"].as_str().map(str::to_owned)));
        if let Some(left) = list["metadata"]["remainingItemCount"].as_u64() {
            assert!(left > 0);
        }
        versions.insert(version);
        pages += 1;
        let begun = rounds.load(Ordering::Relaxed);
        cluster.wait("writes", || rounds.load(Ordering::Relaxed) > begun + 1)?;
        match list["metadata"]["continue"].as_str() {
            Some(next) if !next.is_empty() => token = next.to_owned(),
            _ => break,
        }
    }
    assert_eq!(versions.len(), 1, "the pages have different resource versions");
    assert_eq!(pages, names.len().div_ceil(PAGE));
    assert!(names.is_sorted() && names.windows(2).all(|pair| pair[0] != pair[1]), "unsorted or duplicate");
    // The complete list at exactly this resource version.
    let version = versions.first().context("a version")?;
    let exact = format!("{COLLECTION}?resourceVersion={version}&resourceVersionMatch=Exact&limit=0");
    let list = cluster.api.get(&exact)?.success()?;
    let items = list["items"].as_array().context("items")?;
    let expected: Vec<&str> = items.iter().filter_map(|item| item["metadata"]["name"].as_str()).collect();
    assert_eq!(names, expected);
    assert!(names.len() + 1_000 > count, "{} of {count}", names.len());
    Ok(())
}
