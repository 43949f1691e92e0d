//! Rules that add taints to devices.

use crate::Text;
use skep_object::taint::Taint;

views! {
    /// A DeviceTaintRule.
    pub struct DeviceTaintRule: View {
        spec: DeviceTaintRuleSpec = "spec",
    }

    /// The spec of a DeviceTaintRule.
    pub struct DeviceTaintRuleSpec {
        /// Without a selector, the rule selects no device.
        selector: Option<DeviceSelector> = "deviceSelector",
        taint: Taint = "taint",
    }

    /// The devices that have all given names.
    pub struct DeviceSelector {
        driver: Option<Text> = "driver",
        pool: Option<Text> = "pool",
        device: Option<Text> = "device",
    }
}

fn allows(wanted: Option<&Text>, name: &str) -> bool {
    wanted.is_none_or(|wanted| **wanted == *name)
}

impl DeviceTaintRule {
    /// Whether the rule can select devices of a pool.
    pub fn selects_pool(&self, driver: &str, pool: &str) -> bool {
        let selector = self.spec.selector.as_ref();
        selector.is_some_and(|only| allows(only.driver.as_ref(), driver) && allows(only.pool.as_ref(), pool))
    }

    /// Whether the rule selects a device.
    pub fn selects(&self, driver: &str, pool: &str, device: &str) -> bool {
        let only = self.spec.selector.as_ref().and_then(|selector| selector.device.as_ref());
        self.selects_pool(driver, pool) && allows(only, device)
    }
}
