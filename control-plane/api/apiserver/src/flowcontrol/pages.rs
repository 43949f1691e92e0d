//! The debug pages.

use super::FlowControl;
use crate::gate::{AuthorizedRequest, Handler};
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Response};
use skep_macros::dyn_async;
use skep_object::Status;
use skep_registry::hooks::{Body, full};
use skep_registry::request::param;

/// Prefix of the paths of the debug pages.
pub(crate) const PAGES: &str = "/debug/api_priority_and_fairness/";

#[dyn_async]
impl Handler for FlowControl {
    async fn handle(&self, authorized: AuthorizedRequest) -> Result<Response<Body>, Status> {
        let uri = authorized.request.uri();
        let page = uri.path().strip_prefix(PAGES).unwrap_or_default();
        let text = {
            let limiter = &self.state.lock().limiter;
            match page {
                "dump_priority_levels" => limiter.dump_levels(),
                "dump_queues" => limiter.dump_queues(),
                "dump_requests" => {
                    let details = param(uri.query().unwrap_or_default(), "includeRequestDetails");
                    limiter.dump_requests(details.is_some_and(|value| !value.is_empty()), self.clock)
                }
                _ => return Err(Status::unknown_path()),
            }
        };
        let mut response = Response::new(full(text));
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
        Ok(response)
    }
}
