//! An aggregated API server in the cluster: kubectl uses its kind like a built-in one, and does without it while the server is gone.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use skep_tests::TestCluster;
use xtask::api::condition;

const BOOKS: &str = "/apis/library.example.com/v1/books";
const VERSION: &str = "library.example.com/v1";

/// Waits until the `Available` condition of the server's version has this status.
fn wait_available(cluster: &TestCluster, status: &str) -> Result<()> {
    let path = "/apis/apiregistration.k8s.io/v1/apiservices/v1.library.example.com";
    cluster.wait(&format!("Available={status} of the aggregated server"), || {
        let service = cluster.api.get(path).and_then(|response| response.json());
        service.is_ok_and(|service| condition(&service, "Available") == Some(status))
    })
}

/// Creates a book in a namespace as the user `reader`.
fn create(cluster: &TestCluster, namespace: &str, name: &str) -> Result<()> {
    let book = json!({
        "apiVersion": VERSION, "kind": "Book", "metadata": {"name": name}, "spec": {"title": "Atlas"},
    });
    let words = ["create", "--namespace", namespace, "--as=reader", "--as-group=system:masters", "-f", "-"];
    let printed = cluster.kubectl_input(&words, &book.to_string())?;
    ensure!(printed == format!("book.library.example.com/{name} created\n"), "{printed}");
    Ok(())
}

mod slow {
    use super::*;

    #[test]
    fn kind_of_an_aggregated_server_is_used_like_a_built_in_one() -> Result<()> {
        let cluster = TestCluster::start_nodes(1)?;
        let reader = "--role=extension-apiserver-authentication-reader";
        let account = "--serviceaccount=default:library";
        cluster.kubectl(&["create", "rolebinding", "library", "--namespace=kube-system", reader, account])?;
        let program = Path::new(env!("CARGO_BIN_EXE_skep-library"));
        cluster.deploy("library", program, "apiservices.apiregistration.k8s.io")?;
        wait_available(&cluster, "True")?;
        cluster.wait("the kind in the list of resources", || {
            let resources = cluster.kubectl_with(&["api-resources", "--api-group=library.example.com"], "");
            resources.is_ok_and(|resources| resources.stdout.contains("Book"))
        })?;
        cluster.wait("the description of the kind", || {
            let description = cluster.kubectl_with(&["explain", "book.spec.title"], "");
            description.is_ok_and(|description| description.stdout.contains("The title on its cover."))
        })?;

        cluster.kubectl(&["create", "namespace", "reading"])?;
        create(&cluster, "default", "kept")?;
        create(&cluster, "reading", "first")?;
        let first: Value = serde_json::from_str(&cluster.kubectl(&[
            "get",
            "book",
            "first",
            "--namespace=reading",
            "--output=json",
        ])?)?;
        assert_eq!(first["metadata"]["annotations"]["library.example.com/creator"], "reader");
        changes_are_watched(&cluster)?;

        cluster.kubectl(&["delete", "namespace", "reading", "--timeout=60s"])?;
        assert_eq!(
            cluster.kubectl(&["get", "books", "-A", "-o", "name"])?,
            "book.library.example.com/kept\n"
        );

        missing_server_affects_no_other(&cluster)
    }
}

fn changes_are_watched(cluster: &TestCluster) -> Result<()> {
    let mut watch =
        cluster.kubectl_background(&["get", "books", "--namespace=reading", "--watch"], "books")?;
    let output = cluster.config.dir.join("books");
    let shows = |name: &str| {
        let text = fs::read_to_string(&output).unwrap_or_default();
        text.lines().any(|line| line.starts_with(name))
    };
    let watched = cluster
        .wait("the first book in the watch", || shows("first"))
        .and_then(|()| create(cluster, "reading", "second"))
        .and_then(|()| cluster.wait("the new book in the watch", || shows("second")));
    watch.kill()?;
    watch.wait()?;
    watched
}

fn missing_server_affects_no_other(cluster: &TestCluster) -> Result<()> {
    cluster.kubectl(&["scale", "deployment/library", "--replicas=0"])?;
    wait_available(cluster, "False")?;
    // kubectl leaves out versions whose list of resources is stale.
    let mut last = None;
    let listed = cluster.wait("kubectl to list the resources of the other servers", || {
        let resources = cluster.kubectl_with(&["api-resources"], "");
        let only_others = resources.as_ref().is_ok_and(|resources| {
            resources.code == Some(0)
                && resources.stdout.contains("deployments")
                && !resources.stdout.contains(VERSION)
        });
        last = Some(resources);
        only_others
    });
    listed.with_context(|| format!("kubectl said {last:?}"))?;
    let registrations = cluster.kubectl(&["get", "apiservices"])?;
    ensure!(registrations.contains("False (MissingEndpoints)"), "{registrations}");
    assert_eq!(cluster.api.get(BOOKS)?.status, 503);
    Ok(())
}
