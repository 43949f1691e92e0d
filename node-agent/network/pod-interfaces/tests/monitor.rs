//! A test that takes all file descriptors of its process, so it has a program of its own.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

use crate::common;

use common::{address, isolated};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use rtnetlink::MulticastGroup;
use skep_pod_interfaces::monitor::Monitor;
use skep_testing::wait;
use std::time::Duration;
use tokio::time::timeout;

#[test]
fn failed_subscription_is_retried() {
    isolated(async |handle| {
        let (limit, most) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
        setrlimit(Resource::RLIMIT_NOFILE, 0, most).unwrap();
        let mut monitor = Monitor::open(&[MulticastGroup::Ipv4Ifaddr]);
        let changed = timeout(Duration::from_millis(1500), monitor.changed(Duration::ZERO, |_| true)).await;
        setrlimit(Resource::RLIMIT_NOFILE, limit, most).unwrap();
        assert!(changed.is_err(), "the second attempt has failed, too");

        let missed = timeout(wait::LIMIT, monitor.changed(Duration::ZERO, |_| false)).await;
        assert_eq!(missed, Ok(None), "changes may have been missed");
        address(&handle, "192.0.2.1").await;
        timeout(wait::LIMIT, monitor.changed(Duration::ZERO, |_| true)).await.unwrap();
    });
}
