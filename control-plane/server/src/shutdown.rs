//! The time between the request to stop and the end of service.

use skep_object::duration::parse as parse_duration;
use std::time::Duration;

/// Flags of shutdown.
#[derive(clap::Args, Debug, Clone)]
pub(crate) struct Shutdown {
    /// How long the server keeps serving after SIGTERM while /readyz already fails, so that load balancers stop sending requests. A second
    /// signal ends the delay
    #[arg(long, value_name = "DURATION", default_value = "0s", value_parser = parse_duration)]
    pub(crate) shutdown_delay_duration: Duration,
}

impl Shutdown {
    /// Returns after the delay, or when `again` completes.
    pub(crate) async fn delay(&self, again: impl Future<Output = ()>) {
        if self.shutdown_delay_duration.is_zero() {
            return;
        }
        tracing::info!(delay = ?self.shutdown_delay_duration, "serving until load balancers have noticed the shutdown");
        tokio::select! {
            () = tokio::time::sleep(self.shutdown_delay_duration) => {}
            () = again => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_second_signal_ends_the_delay() {
        let shutdown = Shutdown { shutdown_delay_duration: Duration::from_secs(86_400) };
        shutdown.delay(std::future::ready(())).await;
        Shutdown { shutdown_delay_duration: Duration::ZERO }.delay(std::future::pending()).await;
    }
}
