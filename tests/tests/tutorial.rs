//! The commands of `docs/tutorial.md` print what the page shows.

use std::fs;
use std::time::Duration;

use anyhow::{Result, ensure};
use skep_tests::acme::AcmeServer;
use skep_tests::transcript::{self, Example};
use skep_tests::{TestCluster, until};
use xtask::cluster::containerd::DEMO_IMAGE;
use xtask::layout::Layout;

/// Whether a command shows a state that the cluster reaches asynchronously, and can be repeated until then.
fn is_repeatable(example: &Example) -> bool {
    ["kubectl get ", "kubectl exec ", "kubectl skep ", "curl "]
        .iter()
        .any(|start| example.command.starts_with(start))
}

mod smoke {
    use super::*;

    #[test]
    fn the_tutorial_shows_the_output_of_its_commands() -> Result<()> {
        let page = fs::read_to_string(Layout::find().root.join("docs/tutorial.md"))?;
        ensure!(page.contains(DEMO_IMAGE), "the tutorial must use the image {DEMO_IMAGE}");
        let examples = transcript::examples(&page);
        ensure!(examples.len() > 10, "the tutorial has only {} commands", examples.len());
        let cluster = TestCluster::start_gateway(1, "off")?;
        let _acme = AcmeServer::start(&cluster, 86_400, "www.example.com")?;
        for example in examples {
            let mut printed = String::new();
            let _ = until(Duration::from_secs(120), || {
                printed = cluster
                    .shell(&example.command)
                    .map_or_else(|error| format!("{error:#}"), |run| run.stdout);
                example.accepts(&printed) || !is_repeatable(&example)
            });
            let Example { command, output } = &example;
            ensure!(
                example.accepts(&printed),
                "$ {command}printed:\n{printed}\nexpected:\n{output}\n{}",
                cluster.logs()
            );
        }
        Ok(())
    }
}
