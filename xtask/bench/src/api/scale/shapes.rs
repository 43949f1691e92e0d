//! The shapes of workloads that are measured one after the other, each in a new namespace.

use anyhow::Result;
use clap::ValueEnum;

use super::cluster::{Cluster, Cost, figure};
use super::workload::{Constraint, Group, Services, Workload};

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Shape {
    /// Deployments of 50.
    Plain,
    /// With a spread constraint for zones.
    Spread,
    /// With required anti-affinity by host.
    AntiAffinity,
    /// With preferred affinity by zone.
    Affinity,
    /// Each behind a Service.
    Services,
    /// One large Deployment behind a Service.
    OneService,
    /// A new image for Deployments of 50 behind Services.
    RollingUpdate,
}

impl Shape {
    pub(super) fn name(self) -> String {
        self.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
    }

    fn group(self) -> Group {
        match self {
            Shape::Plain => Group(3_000, Constraint::None, Services::None),
            Shape::Spread => Group(2_000, Constraint::ZoneSpread, Services::None),
            Shape::AntiAffinity => Group(2_000, Constraint::HostAntiAffinity, Services::None),
            Shape::Affinity => Group(2_000, Constraint::PreferredZone, Services::None),
            Shape::Services => Group(2_000, Constraint::None, Services::Each),
            Shape::OneService => Group(2_000, Constraint::None, Services::One),
            Shape::RollingUpdate => Group(1_000, Constraint::None, Services::Each),
        }
    }

    /// Rolls it out in a new namespace.
    pub(super) async fn roll_out(self, cluster: &Cluster, namespace: String, factor: f64) -> Result<Cost> {
        let mut workloads = [Workload::new(namespace, &[self.group()], factor, cluster.nodes.len())];
        workloads[0].prepare(&cluster.admin).await?;
        let begun = cluster.mark()?;
        workloads[0].create(&cluster.admin).await?;
        let creation = cluster.finish(begun, &workloads).await?;
        if self != Shape::RollingUpdate {
            return Ok(creation);
        }
        let begun = cluster.mark()?;
        workloads[0].update(&cluster.admin).await?;
        cluster.finish(begun, &workloads).await
    }
}

pub(super) async fn measure(cluster: &Cluster, shapes: &[Shape], factor: f64) -> Result<()> {
    for (number, shape) in (1..).zip(shapes) {
        let name = shape.name();
        let cost = shape.roll_out(cluster, format!("{name}-{number}"), factor).await?;
        figure(&format!("rate: {name}"), cost.rate, "pods/s");
        figure(&format!("server CPU per pod: {name}"), cost.server, "ms");
        figure(&format!("simulator CPU per pod: {name}"), cost.simulator, "ms");
        figure(&format!("settled after the last pod: {name}"), cost.lag, "s");
    }
    figure("resident memory after all shapes", cluster.server.resident()?, "MiB");
    figure("requests that failed", cluster.admin.tally.lock().failures as f64, "");
    Ok(())
}
