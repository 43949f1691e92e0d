//! Admission webhooks: HTTPS servers that change, allow or deny requests. [`matching`] decides which of them see a request.

pub(crate) mod conditions;
pub(crate) mod configuration;
pub(crate) mod matching;
pub(crate) mod metrics;
pub(crate) mod patch;
pub(crate) mod reinvocation;
pub(crate) mod review;
pub(crate) mod subject;
