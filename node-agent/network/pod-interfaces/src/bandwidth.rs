//! Bandwidth limits from a pod's annotations.
//!
//! `kubernetes.io/ingress-bandwidth` limits traffic to the pod, `kubernetes.io/egress-bandwidth` traffic from
//! it; both are quantities of bits per second from 1k to 1P (KEP-2819). Container runtimes pass them to the CNI
//! capability `bandwidth` with a burst of 2 Gbit or more, which stands for "not configured": 250 MB would pass
//! before the limit takes effect. The burst used here is a tenth of a second. Pure: no clock or I/O.

use k8s_openapi::api::core::v1::Pod;

/// Valid rates in bits per second.
const REASONABLE: std::ops::RangeInclusive<i64> = 1_000..=1_000_000_000_000_000;
/// Minimum burst in bytes: larger than the largest (GSO) packet, which would never pass otherwise.
const MIN_BURST: u64 = 128 << 10;
/// Maximum burst in bytes, which also limits the kernel memory for queued packets.
const MAX_BURST: u64 = 64 << 20;

/// Parameters of a token bucket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Bucket {
    /// Bytes per second.
    pub rate: u64,
    /// Bucket size in bytes; also the size of the queue, beyond which packets are dropped.
    pub burst: u32,
}

impl Bucket {
    fn of_bits(rate: u64) -> Self {
        let rate = rate / 8;
        Self { rate, burst: (rate / 10).clamp(MIN_BURST, MAX_BURST) as u32 }
    }
}

/// Bandwidth limits of a pod.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Limits {
    /// Limit for traffic to the pod.
    pub ingress: Option<Bucket>,
    /// Limit for traffic from the pod.
    pub egress: Option<Bucket>,
}

/// Invalid value of a bandwidth annotation.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("annotation {name} must be a rate from 1k to 1P bits per second, not {value:?}")]
pub struct InvalidBandwidth {
    name: &'static str,
    value: String,
}

impl Limits {
    /// Reads a pod's annotations.
    ///
    /// # Errors
    /// When an annotation is invalid. (The runtime creates no sandbox for such a pod, but annotations can
    /// change later.)
    pub fn of(pod: &Pod) -> Result<Self, InvalidBandwidth> {
        let read = |name: &'static str| {
            let Some(value) = pod.metadata.annotations.as_ref().and_then(|all| all.get(name)) else {
                return Ok(None);
            };
            let bits = skep_object::Quantity::parse(value).ok().map(|quantity| quantity.value());
            let bits =
                bits.filter(|bits| REASONABLE.contains(bits)).and_then(|bits| u64::try_from(bits).ok());
            bits.map(|bits| Some(Bucket::of_bits(bits)))
                .ok_or_else(|| InvalidBandwidth { name, value: value.clone() })
        };
        Ok(Self {
            ingress: read("kubernetes.io/ingress-bandwidth")?,
            egress: read("kubernetes.io/egress-bandwidth")?,
        })
    }

    /// Whether any limit is set.
    pub fn any(&self) -> bool {
        *self != Self::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn limits(annotations: serde_json::Value) -> Result<Limits, InvalidBandwidth> {
        Limits::of(&serde_json::from_value(json!({"metadata": {"annotations": annotations}})).unwrap())
    }

    #[test]
    fn parses_annotations() {
        assert!(!Limits::of(&Pod::default()).unwrap().any());
        assert!(!limits(json!({"other": "10M"})).unwrap().any());
        let found = limits(json!({"kubernetes.io/ingress-bandwidth": "10M"})).unwrap();
        let ingress = Some(Bucket { rate: 1_250_000, burst: 131_072 });
        assert_eq!((found, found.any()), (Limits { ingress, egress: None }, true));
        let found = limits(json!({"kubernetes.io/egress-bandwidth": "1Gi"})).unwrap();
        let egress = Some(Bucket { rate: 134_217_728, burst: 13_421_772 });
        assert_eq!(found, Limits { ingress: None, egress });
    }

    #[test]
    fn rejects_rates_out_of_range() {
        let rate = |text: &str| {
            limits(json!({"kubernetes.io/egress-bandwidth": text})).map(|found| found.egress.unwrap())
        };
        assert_eq!(rate("1k").unwrap(), Bucket { rate: 125, burst: 131_072 });
        assert_eq!(rate("1P").unwrap(), Bucket { rate: 125_000_000_000_000, burst: 67_108_864 });
        for bad in ["", "fast", "0", "999", "-1M", "1001T", "2E"] {
            let error = rate(bad).unwrap_err().to_string();
            assert!(error.contains("egress") && error.contains(&format!("{bad:?}")), "{error}");
        }
    }
}
