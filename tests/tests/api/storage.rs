//! A server whose storage quota is used up, or whose disk is full.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::Write;

use anyhow::{Context, Result};
use nix::mount::{MsFlags, mount};
use serde_json::{Value, json};
use skep_tests::TestCluster;
use xtask::api::ApiResponse;
use xtask::cluster::up::SERVER;

const MAPS: &str = "/api/v1/namespaces/default/configmaps";
const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/default/leases";

fn create_map(cluster: &TestCluster, name: &str) -> Result<ApiResponse> {
    cluster.api.create(MAPS, &json!({"metadata": {"name": name}, "data": {"text": "x".repeat(100 << 10)}}))
}

/// Creates ConfigMaps `map-0`, `map-1`, … until one is refused. Returns all answers.
fn fill(cluster: &TestCluster) -> Result<Vec<ApiResponse>> {
    let mut answers = Vec::new();
    while answers.last().is_none_or(|last: &ApiResponse| last.status == 201) {
        assert!(answers.len() < 200, "no write is refused");
        answers.push(create_map(cluster, &format!("map-{}", answers.len()))?);
    }
    Ok(answers)
}

fn assert_refused(answer: Option<&ApiResponse>, code: u16, parts: &[&str]) -> Result<()> {
    let status = answer.context("no answer")?.json()?;
    let message = status["message"].as_str().unwrap_or_default();
    assert!(status["code"] == code && parts.iter().all(|part| message.contains(part)), "{status}");
    Ok(())
}

/// Reads, leases, statuses, small changes and deletions work. Deletes `map-0`.
fn assert_vital_requests_work(cluster: &TestCluster) -> Result<()> {
    cluster.api.get(&format!("{MAPS}/map-0"))?.success()?;
    cluster.create(LEASES, &json!({"metadata": {"name": "lease"}}))?;
    cluster
        .api
        .merge(&format!("{LEASES}/lease"), &json!({"spec": {"holderIdentity": "somebody"}}))?
        .success()?;
    let status = json!({"status": {"conditions": [{"type": "Tested", "status": "True"}]}});
    cluster.api.merge("/api/v1/namespaces/default/status", &status)?.success()?;
    cluster
        .api
        .merge("/api/v1/namespaces/default", &json!({"metadata": {"labels": {"a": "b"}}}))?
        .success()?;
    cluster.api.delete(&format!("{MAPS}/map-0"))?.success()?;
    assert_eq!(cluster.api.get("/readyz")?.status, 200);
    Ok(())
}

fn store_condition(cluster: &TestCluster) -> Result<Value> {
    Ok(cluster.api.get("/api/v1/componentstatuses/etcd-0")?.success()?["conditions"][0].take())
}

fn has_metric(cluster: &TestCluster, line: &str) -> Result<bool> {
    Ok(String::from_utf8(cluster.api.get("/metrics")?.body)?.lines().any(|found| found == line))
}

#[test]
fn beyond_the_storage_quota_only_writes_that_add_data_are_refused() -> Result<()> {
    let cluster = TestCluster::start_control_plane()?;
    cluster.restart_server_with(&[OsStr::new("--storage-quota-mib=4")])?;
    let answers = fill(&cluster)?;
    assert_refused(answers.last(), 507, &["of 4.0 MiB, most of all configmaps (", "storage-quota-mib"])?;
    let warns = |number: usize| answers[number].warnings.iter().any(|text| text.contains("nearly used up"));
    assert!(!warns(0) && warns(answers.len() - 2));
    assert!(store_condition(&cluster)?.to_string().contains("most of all configmaps"));
    assert!(has_metric(&cluster, "skep_server_storage_quota_bytes 4194304")?);

    // The server also starts with far more data than its quota.
    cluster.restart_server_with(&[OsStr::new("--storage-quota-mib=1")])?;
    assert_eq!(store_condition(&cluster)?["status"], "False");
    cluster.restart_server_with(&[OsStr::new("--storage-quota-mib=4")])?;
    assert_vital_requests_work(&cluster)?;
    cluster.api.delete(MAPS)?.success()?;
    assert_eq!(create_map(&cluster, "later")?.status, 201);
    assert_eq!(store_condition(&cluster)?["message"], "ok");
    Ok(())
}

#[test]
fn on_a_full_disk_objects_can_be_deleted_and_afterwards_all_writes_work() -> Result<()> {
    let mut cluster = TestCluster::start_control_plane()?;
    cluster.kill(SERVER)?;
    let data = cluster.config.server_data();
    mount(Some("tmpfs"), &data, Some("tmpfs"), MsFlags::empty(), Some("size=64m,mode=700"))?;
    cluster.start_server()?;
    cluster.api = xtask::api::Api::open(&cluster.config.kubeconfig())?;
    let reserve = data.join("store/log/reserve");
    cluster.wait("the reserve", || fs::metadata(&reserve).is_ok_and(|file| file.len() == 16 << 20))?;

    let filler = data.join("filler");
    assert!(File::create(&filler)?.write_all(&vec![0; 64 << 20]).is_err(), "the disk is not full");
    let answers = fill(&cluster)?;
    assert_refused(answers.last(), 503, &["disk is full", "free disk space"])?;
    assert!(has_metric(&cluster, "skep_server_disk_full 1")?);
    assert_eq!(store_condition(&cluster)?["status"], "False");
    assert_vital_requests_work(&cluster)?;
    // More than the last segment and the spare one hold.
    for number in 0..100 {
        let text = format!("{number} {}", "x".repeat(100 << 10));
        cluster
            .api
            .merge(&format!("{LEASES}/lease"), &json!({"metadata": {"annotations": {"a": text}}}))?
            .success()?;
    }
    assert!(!reserve.exists());
    cluster.kill(SERVER)?;
    cluster.start_server()?;
    cluster.api.delete(&format!("{MAPS}/map-1"))?.success()?;

    fs::remove_file(filler)?;
    cluster.wait("new objects", || create_map(&cluster, "later").is_ok_and(|answer| answer.status == 201))?;
    let names = cluster.api.list(MAPS)?.into_iter().map(|map| map["metadata"]["name"].to_string());
    assert_eq!(names.filter(|name| name.contains("map-")).count(), answers.len() - 3);
    assert_eq!(cluster.stop(), Vec::<String>::new());
    Ok(())
}
