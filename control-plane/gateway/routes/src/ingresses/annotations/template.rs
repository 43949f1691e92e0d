//! Texts with the variables of nginx.

use crate::table::{Part, Template};
use http::{HeaderName, HeaderValue};
use std::collections::BTreeMap;

/// Limits of one text: its bytes, and its variables.
const MAX_TEXT: usize = 8 << 10;
const MAX_VARIABLES: usize = 16;

/// The variables that an Ingress has defined, by `auth_request_set`.
#[derive(Clone, Debug, Default)]
pub(super) struct Variables(pub(super) BTreeMap<String, Part>);

/// The header for which the end of a variable's name stands.
pub(super) fn header(name: &str) -> Option<HeaderName> {
    name.replace('_', "-").parse().ok()
}

fn built_in(name: &str) -> Option<Part> {
    Some(match name {
        "scheme" | "pass_access_scheme" => Part::Scheme,
        "request_method" => Part::Method,
        "http_host" | "best_http_host" => Part::Authority,
        "host" | "server_name" => Part::Host,
        "server_port" | "pass_port" => Part::Port,
        "remote_addr" | "binary_remote_addr" | "the_real_ip" | "proxy_add_x_forwarded_for" => Part::Client,
        "request_uri" => Part::Target,
        "escaped_request_uri" => Part::EscapedTarget,
        "req_id" | "request_id" => Part::Header(crate::pod::REQUEST_ID),
        "uri" => Part::Path,
        "args" | "query_string" => Part::Query,
        "is_args" => Part::BeforeQuery("?"),
        _ => match name.split_once('_') {
            Some(("http", name)) => Part::Header(header(name)?),
            Some(("arg", name)) => Part::Parameter(name.into()),
            Some(("cookie", name)) => Part::Cookie(name.into()),
            _ => Part::Capture(name.parse().ok()?),
        },
    })
}

impl Variables {
    /// Errors are phrases about the text.
    pub(super) fn read(&self, text: &str) -> Result<Template, String> {
        if text.len() > MAX_TEXT || text.matches('$').count() > MAX_VARIABLES {
            return Err(format!("has more than 8 KiB or {MAX_VARIABLES} variables"));
        }
        let mut pieces = text.split('$');
        let mut parts = vec![Part::Text(pieces.next().unwrap_or_default().to_owned())];
        for piece in pieces {
            let end = match piece.starts_with(|first: char| first.is_ascii_digit()) {
                true => Some(1),
                false => piece.find(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_'),
            };
            let braced = piece.strip_prefix('{').and_then(|rest| rest.split_once('}'));
            let (name, rest) = braced.unwrap_or(piece.split_at(end.unwrap_or(piece.len())));
            let part = self.0.get(name).cloned().or_else(|| built_in(name));
            parts.extend([
                part.ok_or_else(|| format!("has the unknown variable ${name}"))?,
                Part::Text(rest.to_owned()),
            ]);
        }
        parts.retain(|part| !matches!(part, Part::Text(text) if text.is_empty()));
        Ok(parts.into())
    }

    /// The same for a text that goes into a header.
    pub(super) fn read_line(&self, text: &str) -> Result<Template, String> {
        HeaderValue::from_str(text).map_err(|_| "has a line break or a control character")?;
        self.read(text)
    }
}
