//! A cluster recovers by itself from faults of its machines.

use std::time::Duration;

use anyhow::Result;
use skep_testing::{run, wait};
use skep_tests::soak::Soak;
use xtask::gate::soak::MINUTES;

/// Three unoptimized servers lose their quorum if they wait for a CPU behind other clusters.
mod alone {
    mod slow {
        use super::super::*;

        #[test]
        fn a_cluster_recovers_by_itself_and_loses_no_write() -> Result<()> {
            let (minutes, recovery) = match std::env::var(MINUTES) {
                Ok(minutes) => (minutes.parse::<u64>()?, Duration::from_secs(60)),
                // The gate asserts no time.
                Err(_) => (if run::is_long() { 3 } else { 1 }, 2 * wait::LIMIT),
            };
            Soak { seed: run::seed().unwrap_or(1), duration: Duration::from_secs(60 * minutes), recovery }
                .run()
        }
    }
}
