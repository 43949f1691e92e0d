//! Health of devices that pods have by ResourceClaims, as their drivers report it: `v1alpha1` of `k8s.io/kubelet/pkg/apis/dra-health`.
//! Source: kubelet `cm/dra/healthinfo.go`, KEP-4680.

use jiff::{SignedDuration, Timestamp};
use prost::Message;
use skep_pods_plugins::grpc::rpc::Call;
use std::collections::BTreeMap;

/// Asks a driver for the health of its devices. It answers by a stream, with a list after each change.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct WatchHealthRequest {}

impl Call for WatchHealthRequest {
    const PATH: &'static str = "/v1alpha1.DRAResourceHealth/NodeWatchResources";
    type Answer = WatchHealthResponse;
}

/// All devices of a driver.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct WatchHealthResponse {
    /// The devices.
    #[prost(message, repeated, tag = "1")]
    pub devices: Vec<ReportedHealth>,
}

/// Health of a device.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct ReportedHealth {
    /// The device.
    #[prost(message, optional, tag = "1")]
    pub device: Option<DeviceName>,
    /// 1 if it is healthy, 2 if not, else unknown.
    #[prost(int32, tag = "2")]
    pub health: i32,
    /// How many seconds the report is valid; 0 for the default.
    #[prost(int64, tag = "4")]
    pub valid_seconds: i64,
    /// Details.
    #[prost(string, tag = "5")]
    pub message: String,
}

/// Identifies a device of a driver.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct DeviceName {
    /// Its pool.
    #[prost(string, tag = "1")]
    pub pool: String,
    /// Its name in the pool.
    #[prost(string, tag = "2")]
    pub device: String,
}

/// Default for how long a report is valid, in seconds.
const VALID: i64 = 30;
/// Maximum length of a message in characters.
const MESSAGE_MAX: usize = 1024;

/// Health of a device in the API: its name there, and details.
pub type Health = (&'static str, Option<String>);

#[derive(Debug)]
struct ValidReport {
    health: Health,
    end: Timestamp,
}

/// The latest reports of all drivers.
#[derive(Debug, Default)]
pub struct HealthReports(BTreeMap<String, BTreeMap<(String, String), ValidReport>>);

impl HealthReports {
    /// Records a report of a driver. Devices that are missing in it keep their health as long as their last report is valid.
    pub fn update(&mut self, driver: &str, response: WatchHealthResponse, now: Timestamp) {
        let known = self.0.entry(driver.to_owned()).or_default();
        known.retain(|_, report| report.end > now);
        for report in response.devices {
            let health = match report.health {
                1 => "Healthy",
                2 => "Unhealthy",
                _ => "Unknown",
            };
            let mut message = report.message;
            if let Some((end, _)) = message.char_indices().nth(MESSAGE_MAX - 3)
                && message.chars().nth(MESSAGE_MAX).is_some()
            {
                message.truncate(end);
                message.push_str("...");
            }
            let seconds = if report.valid_seconds > 0 { report.valid_seconds } else { VALID };
            let end = now.checked_add(SignedDuration::from_secs(seconds)).unwrap_or(Timestamp::MAX);
            let name = report.device.unwrap_or_default();
            let message = Some(message).filter(|message| !message.is_empty());
            known.insert((name.pool, name.device), ValidReport { health: (health, message), end });
        }
    }

    /// Forgets the reports of a driver that is gone.
    pub fn forget(&mut self, driver: &str) {
        self.0.remove(driver);
    }

    /// Health of a device.
    pub fn of(&self, driver: &str, pool: &str, device: &str, now: Timestamp) -> Health {
        let known = self.0.get(driver).and_then(|all| all.get(&(pool.to_owned(), device.to_owned())));
        known.filter(|report| report.end > now).map_or(("Unknown", None), |report| report.health.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_have_the_field_numbers_of_the_api() {
        let response = b"\x0a\x13\x0a\x06\x0a\x01p\x12\x01d\x10\x02\x18\x07\x20\x05\x2a\x03hot";
        let response = WatchHealthResponse::decode(&response[..]).unwrap();
        let report = &response.devices[0];
        assert_eq!(report.device, Some(DeviceName { pool: "p".into(), device: "d".into() }));
        assert_eq!((report.health, report.valid_seconds, report.message.as_str()), (2, 5, "hot"));
    }

    #[test]
    fn reports_are_valid_for_some_time() {
        let at = |second| Timestamp::from_second(second).unwrap();
        let report = |device: &str, health, valid_seconds, message: &str| ReportedHealth {
            device: Some(DeviceName { pool: "p".into(), device: device.into() }),
            health,
            valid_seconds,
            message: message.into(),
        };
        let mut reports = HealthReports::default();
        let devices = vec![report("a", 1, 0, ""), report("b", 2, 100, &"é".repeat(1025))];
        reports.update("d", WatchHealthResponse { devices }, at(0));
        assert_eq!(reports.of("d", "p", "a", at(29)), ("Healthy", None));
        assert_eq!(reports.of("d", "p", "a", at(30)), ("Unknown", None));
        reports.update("d", WatchHealthResponse::default(), at(40));
        let (health, message) = reports.of("d", "p", "b", at(50));
        let message = message.unwrap();
        assert_eq!((health, message.chars().count()), ("Unhealthy", 1024));
        assert!(message.ends_with("é..."));
        reports.forget("d");
        assert_eq!(reports.of("d", "p", "b", at(50)), ("Unknown", None));
    }
}
