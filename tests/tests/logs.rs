//! The rotation of a log that containerd writes.

mod slow {
    use std::fs;
    use std::path::Path;

    use anyhow::{Context, Result, ensure};
    use skep_tests::{TestCluster, objects};

    #[test]
    fn rotations_lose_no_line() -> Result<()> {
        let limits = ["--container-log-max-size=4Ki", "--container-log-max-files=1000"];
        let cluster = TestCluster::start_nodes_with(1, &limits)?;
        let pod = objects::pod("writer", &["log", "--count", "5000", "--every-ms", "1"], "Never");
        let pod = cluster.create("/api/v1/namespaces/default/pods", &pod)?;
        let phase = || cluster.read("/api/v1/namespaces/default/pods/writer")["status"]["phase"].clone();
        cluster.wait("the start of the pod", || phase() == "Running" || phase() == "Succeeded")?;
        let lines: Vec<String> = (0..5000).map(|number| format!("line {number}")).collect();
        for (option, from) in [("--follow", 0), ("--tail=-1", 0), ("--tail=1000", 4000)] {
            let log = cluster.kubectl(&["logs", "writer", option])?;
            ensure!(log.lines().eq(&lines[from..]), "{option} gives {} lines", log.lines().count());
        }
        let settings = cluster.read(&format!("/api/v1/nodes/{}/proxy/configz", cluster.node(1)?.name));
        let text = |value: &serde_json::Value| value.as_str().map(str::to_owned).context("no text");
        let dir = Path::new(&text(&settings["kubeletconfig"]["podLogsDir"])?)
            .join(format!("default_writer_{}", text(&pod["metadata"]["uid"])?))
            .join(text(&pod["spec"]["containers"][0]["name"])?);
        let files = fs::read_dir(dir)?.count();
        ensure!(files > 3, "only {files} files for 60 times the limit");
        Ok(())
    }
}
