//! Skep's annotations for rate limits, on routes and Ingresses.

use crate::input::AnnotationMap;
use crate::table::{Filter, RateLimit};
use http::StatusCode;

/// The annotations, and whether each client has its own bucket. A client above its own limit must not use up the limit of all.
pub(crate) const ANNOTATIONS: [(&str, bool); 2] =
    [("gateway.skep.dev/rate-limit", true), ("gateway.skep.dev/total-rate-limit", false)];

/// The filters that some annotations ask for.
pub(crate) fn filters(annotations: &AnnotationMap) -> Result<Vec<Filter>, String> {
    let filter = |(key, is_per_client): (&str, bool)| {
        let text = annotations.get(key)?;
        let error =
            || format!("the annotation {key} is {text:?}; write it like \"10/s\" or \"600/m burst=50\"");
        Some(parse(text, is_per_client).map(Filter::RateLimit).ok_or_else(error))
    };
    ANNOTATIONS.into_iter().filter_map(filter).collect()
}

pub(crate) fn parse(text: &str, is_per_client: bool) -> Option<RateLimit> {
    let count = |text: &str| text.parse().ok().filter(|count| *count > 0);
    let (rate, burst) = text.split_once(" burst=").map_or((text, None), |(rate, burst)| (rate, Some(burst)));
    let (requests, unit) = rate.split_once('/')?;
    let (_, seconds) = [("s", 1), ("m", 60), ("h", 3600)].into_iter().find(|(name, _)| *name == unit)?;
    let (requests, burst) = (count(requests)?, count(burst.unwrap_or(requests))?);
    Some(RateLimit { requests, seconds, burst, is_per_client, status: StatusCode::TOO_MANY_REQUESTS })
}
