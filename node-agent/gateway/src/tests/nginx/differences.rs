//! Where the gateway differs from nginx on purpose, each with its reason.

use super::cases::{Case, Protocol};
use super::{Message, Transcript};

fn remove(message: &mut Message, meets: impl Fn(&str) -> bool) {
    message.headers.retain(|(name, _)| !meets(&name.to_ascii_lowercase()));
}

/// What the gateway's and nginx's ends have seen, without the known differences.
pub(super) fn without(case: &Case, own: Transcript, theirs: Transcript) -> (Transcript, Transcript) {
    let mut both = [own, theirs];
    let is_refused = both[1].request.is_none();
    let is_bad_gateway = both[1].response.line.starts_with("502");
    for Transcript { request, response } in &mut both {
        // Each proxy has its own name, time and state of the connection, and its own words for errors.
        remove(response, |name| {
            matches!(name, "connection" | "date") || name == "server" && !case.response.contains("Server:")
        });
        // Status 204 has no content. The gateway removes its length, and nginx in HTTP/2 also its type.
        if response.line.starts_with("204") {
            remove(response, |name| {
                name == "content-type" || name == "content-length" && case.protocol != Protocol::Http2
            });
        }
        if is_refused {
            *response = Message { line: response.line.chars().take(3).collect(), ..Message::default() };
        }
        // The gateway passes on responses with a line that is no header, without that line.
        if is_bad_gateway
            && ["X-Space", "no header", "X-Folded"].iter().any(|slip| case.response.contains(slip))
        {
            *response = Message::default();
        }
        let Some(request) = request else { continue };
        // ingress-nginx adds these as well, except the count of hops.
        remove(request, |name| {
            name.starts_with("x-forwarded-") || matches!(name, "x-real-ip" | "x-skep-hops")
        });
        // A backend that ignores the body of a GET request would read it as the next request.
        request.headers.retain(|(name, value)| (&**name, &**value) != ("Connection", "close"));
        // Dot segments are resolved: backends disagree about them, so a route's checks could be bypassed.
        if case.target.split(['/', '?']).any(|segment| segment == ".") {
            request.line.clear();
        }
        if case.protocol == Protocol::Http2 {
            // Names without a spelling get capitals, which old backends expect.
            request.headers.iter_mut().for_each(|(name, _)| name.make_ascii_lowercase());
            // Some servers refuse a POST without a length.
            remove(request, |name| name == "content-length" && case.body.is_none());
        }
    }
    both.into()
}
