//! The CSI drivers that are registered on this node.

mod limits;
mod registration;

use crate::core::csi::Capabilities;
use crate::core::csi::messages::NodeGetInfoResponse;
use parking_lot::Mutex;
pub use registration::DriverRegistration;
use skep_pods_plugins::grpc::rpc::Call;
use skep_pods_plugins::grpc::{CallError, call};
use skep_pods_plugins::messages::Plugin;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Time limit for a driver's answer.
const LIMIT: Duration = Duration::from_secs(120);

/// A registered driver.
#[derive(Debug, Clone)]
pub(crate) struct Driver {
    plugin: Plugin,
    /// What it knows of this node.
    info: NodeGetInfoResponse,
    /// When it said that; `None` if it has to be asked again.
    asked: Option<Instant>,
    /// What it supports.
    pub(crate) capabilities: Capabilities,
}

impl Driver {
    /// Sends a request to the driver.
    pub(crate) async fn call<C: Call>(&self, request: C) -> Result<C::Answer, CallError> {
        self.call_within(LIMIT, request).await
    }

    /// Sends a request that has to be answered within this time.
    pub(crate) async fn call_within<C: Call>(
        &self,
        limit: Duration,
        request: C,
    ) -> Result<C::Answer, CallError> {
        call(&self.plugin.endpoint, request, limit).await
    }
}

/// The drivers by name; clones share them.
#[derive(Debug, Clone, Default)]
pub struct Drivers(Arc<Mutex<BTreeMap<String, Driver>>>);

impl Drivers {
    /// A driver by its name.
    pub(crate) fn get(&self, name: &str) -> Result<Driver, String> {
        self.0.lock().get(name).cloned().ok_or_else(|| {
            format!(
                "driver name {name} not found in the list of registered CSI drivers; check that the driver's pod runs on this node"
            )
        })
    }

    fn all(&self) -> Vec<Driver> {
        self.0.lock().values().cloned().collect()
    }

    /// Has a driver asked again for its maximum number of volumes.
    pub(crate) fn outdate_limit(&self, name: &str) {
        if let Some(driver) = self.0.lock().get_mut(name) {
            driver.asked = None;
        }
    }

    /// Records what a driver says of this node now, unless another instance of it has registered since.
    fn update(&self, plugin: &Plugin, info: NodeGetInfoResponse) {
        if let Some(driver) = self.0.lock().get_mut(&plugin.name).filter(|driver| driver.plugin == *plugin) {
            (driver.info, driver.asked) = (info, Some(Instant::now()));
        }
    }

    fn add(&self, driver: Driver) {
        self.0.lock().insert(driver.plugin.name.clone(), driver);
    }

    /// Adds a driver for a test, which need not register.
    #[cfg(test)]
    pub(crate) fn add_unregistered(&self, plugin: Plugin, capabilities: Capabilities) {
        self.add(Driver { plugin, info: NodeGetInfoResponse::default(), asked: None, capabilities });
    }

    /// Removes a driver, unless another instance of it has registered since.
    fn remove(&self, plugin: &Plugin) -> bool {
        let mut drivers = self.0.lock();
        let is_current = drivers.get(&plugin.name).is_some_and(|driver| driver.plugin == *plugin);
        is_current && drivers.remove(&plugin.name).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_end_of_an_old_instance_does_not_remove_the_new_one() {
        let driver = |socket: &str| Driver {
            plugin: Plugin {
                name: "d".into(),
                endpoint: "/csi.sock".into(),
                registration: socket.into(),
                versions: Vec::new(),
            },
            info: NodeGetInfoResponse::default(),
            asked: None,
            capabilities: Capabilities::default(),
        };
        let (drivers, old, new) = (Drivers::default(), driver("/old"), driver("/new"));
        drivers.add(old.clone());
        drivers.add(new.clone());
        drivers.update(&old.plugin, NodeGetInfoResponse::default());
        assert_eq!(drivers.get("d").unwrap().asked, None);
        drivers.update(&new.plugin, NodeGetInfoResponse::default());
        assert!(drivers.get("d").unwrap().asked.is_some());
        assert!(!drivers.remove(&old.plugin) && drivers.get("d").is_ok());
        assert!(drivers.remove(&new.plugin));
        assert!(
            drivers.get("d").unwrap_err().starts_with("driver name d not found in the list of registered")
        );
    }
}
