//! Network namespaces for tests; the kernel removes them when the test ends, however it ends.
#![allow(unreachable_pub)]
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // helpers of tests

use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use rtnetlink::{Handle, LinkUnspec};
use std::fs::File;
use std::net::IpAddr;
use std::os::fd::AsRawFd;
use std::path::PathBuf;

/// Runs a test in a new network namespace with its own `/sys`. Skipped without root.
pub fn isolated(test: impl AsyncFnOnce(Handle) + Send + 'static) {
    if skep_testing::skip::unless_root() {
        return;
    }
    let run = std::thread::spawn(move || {
        unshare(CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWNS).unwrap();
        mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_PRIVATE, None::<&str>).unwrap();
        mount(Some("sysfs"), "/sys", Some("sysfs"), MsFlags::empty(), None::<&str>).unwrap();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let (connection, handle, _) = rtnetlink::new_connection().unwrap();
            tokio::spawn(connection);
            handle.link().change(LinkUnspec::new_with_index(1).up().build()).execute().await.unwrap();
            test(handle).await;
        });
    });
    if let Err(panic) = run.join() {
        std::panic::resume_unwind(panic);
    }
}

/// The network namespace of a pod.
pub struct PodNamespace(File);

impl PodNamespace {
    pub fn new() -> Self {
        let made = std::thread::spawn(|| {
            unshare(CloneFlags::CLONE_NEWNET).unwrap();
            File::open("/proc/thread-self/ns/net").unwrap()
        });
        Self(made.join().unwrap())
    }

    /// Path of the namespace for all threads of this process.
    pub fn path(&self) -> PathBuf {
        PathBuf::from(format!("/proc/self/fd/{}", self.0.as_raw_fd()))
    }

    /// Runs code in the namespace.
    pub fn run<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        skep_pod_interfaces::netns::within(&self.path(), work).unwrap()
    }
}

/// Adds an address to the loopback interface.
pub async fn address(handle: &Handle, ip: &str) {
    let ip: IpAddr = ip.parse().unwrap();
    handle.address().add(1, ip, if ip.is_ipv4() { 32 } else { 128 }).execute().await.unwrap();
}
