//! Other people's charts, unchanged and with their default values.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use xtask::bench::failover::nodes::addresses;
use xtask::cluster::{lan, up};
use xtask::oci::{self, Files, Image};
use xtask::run::{captured, command, text};

use super::{Lab, given_folder};

/// Names the folder `traefik` in a checkout of traefik/traefik-helm-chart.
const TRAEFIK_CHART: &str = "SKEP_TRAEFIK_CHART";

#[test]
#[ignore = "run by `cargo xtask test ecosystem`"]
fn chart_of_traefik_gets_an_address_and_serves_ports_80_and_443() -> Result<()> {
    let needs = format!("the folder of Traefik's chart in {TRAEFIK_CHART}");
    let Some(chart) = given_folder(TRAEFIK_CHART, &needs) else { return Ok(()) };
    let lab = Lab::start()?;
    up::create_pool(&lab.config, &lab.api)?;
    import_traefik(&lab, &chart)?;
    let chart = chart.display().to_string();
    let helm = xtask::helm::program(&lab.layout)?;
    captured(&mut lab.on_node(&helm, &["install", "traefik", &chart, "--wait", "--timeout=2m"])?)
        .with_context(|| lab.run("describe pods,services").unwrap_or_default())?;
    let service = lab.api.get("/api/v1/namespaces/default/services/traefik")?.success()?;
    let address = addresses(&service).first().context("the Service has no address")?.to_string();

    lab.serve("shop", 1)?;
    lab.run("create ingress shop --rule=shop.test/*=shop:http")?;
    lab.shows("get ingress shop --output=jsonpath={.status.loadBalancer.ingress[0].ip}", &address)?;
    let client = lan::external_client(&lab.config)?;
    for (scheme, port) in [("http", 80), ("https", 443)] {
        let mut curl = command("nsenter");
        // Traefik signs its default certificate itself.
        curl.arg(format!("--net={}", client.display())).args(["curl", "--insecure", "--noproxy", "*"]);
        curl.args(["--max-time", "5", "--resolve", &format!("shop.test:{port}:{address}")]);
        curl.arg(format!("{scheme}://shop.test/"));
        lab.wait(&format!("the Ingress at port {port}"), || {
            text(&mut curl).is_ok_and(|page| page.starts_with("shop-"))
        })?;
    }
    Ok(())
}

/// Imports an image with the Traefik of conda-forge, under the name that the chart asks for.
fn import_traefik(lab: &Lab, chart: &Path) -> Result<()> {
    let description = fs::read_to_string(chart.join("Chart.yaml")).context(TRAEFIK_CHART)?;
    let version =
        description.lines().find_map(|line| line.strip_prefix("appVersion: ")).context("no appVersion")?;
    let root = lab.config.dir.join("traefik");
    // For the dynamic loader, which Traefik needs although it has no libraries.
    oci::add_libraries(Path::new("/bin/sh"), &root)?;
    captured(command("strip").arg("-o").arg(root.join("traefik")).arg(lab.programs.bin.join("traefik")))?;
    lab.import_image(&Image {
        reference: &format!("docker.io/library/traefik:{version}"),
        files: Files::Tree(&root),
        entrypoint: &["/traefik"],
        cmd: &[],
        user: "",
        path: "/",
    })
}
