//! Connection draining: clients outside the cluster finish their requests before the eBPF programs are removed.

use crate::flags::Flags;
use skep_dataplane::Drain;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How long open connections are waited for. The pod of the DaemonSet has 30 seconds to remove everything.
const LIMIT: Duration = Duration::from_secs(5);
/// Interval between two looks at the connections: short requests take milliseconds.
const PERIOD: Duration = Duration::from_millis(20);
/// A shorter wait is not logged.
const UNNOTICED: Duration = Duration::from_secs(1);

/// Leaves new connections to whatever else serves the Services, and waits until those that the programs translate have ended, at most
/// [`LIMIT`]. Keep the result until the programs are removed.
pub(super) async fn run(flags: &Flags) -> skep_dataplane::Result<Drain> {
    let drain = Drain::begin(&flags.bpffs, &flags.cluster_name, &flags.node_name)?;
    wait(|| drain.open_connections()).await?;
    Ok(drain)
}

/// Waits until there are no open connections, whose number `count` returns, or for [`LIMIT`].
async fn wait<E>(mut count: impl FnMut() -> Result<usize, E>) -> Result<(), E> {
    let begin = Instant::now();
    let mut is_logged = false;
    loop {
        let connections = count()?;
        let waited = begin.elapsed();
        if connections == 0 || waited >= LIMIT {
            return Ok(());
        }
        if waited >= UNNOTICED && !is_logged {
            is_logged = true;
            tracing::info!(connections, "waiting up to {LIMIT:?} for open connections to Services to close");
        }
        sleep(PERIOD).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::convert::Infallible;

    /// How often the connections are counted until the wait ends, if these are their numbers. The last one stays.
    async fn counted(numbers: &[usize]) -> usize {
        let mut times = 0;
        let count = || {
            times += 1;
            Ok::<_, Infallible>(numbers[times.min(numbers.len()) - 1])
        };
        wait(count).await.unwrap();
        times
    }

    #[tokio::test(start_paused = true)]
    async fn removal_waits_for_open_connections_but_not_forever() {
        assert_eq!(counted(&[0]).await, 1, "without connections it does not wait");
        assert_eq!(counted(&[2, 1, 0]).await, 3);
        assert!(counted(&[1]).await > 3);
    }
}
