//! The filters of HTTPRoutes and GRPCRoutes that refer to no other object. Errors are phrases for the route's status.

use crate::gateway_api::{CorsSpec, HeadersSpec, NamedValue, PathModifier, UrlSpec};
use crate::json::texts;
use crate::table::{Cors, Filter, HeaderEdit, Location, PathEdit, Redirect, is_reserved};
use http::uri::PathAndQuery;
use http::{HeaderName, HeaderValue, StatusCode};
use skep_views::Text;
use std::sync::Arc;

pub(super) fn header_name(name: &str) -> Result<HeaderName, String> {
    name.parse().map_err(|_| format!("{name:?} is no valid name of a header"))
}

fn header_value(value: &str) -> Result<HeaderValue, String> {
    value.parse().map_err(|_| format!("{value:?} is no valid value of a header"))
}

pub(super) fn header_edit(edit: &HeadersSpec) -> Result<Box<HeaderEdit>, String> {
    let name = |name: &str| match header_name(name)? {
        name if is_reserved(&name) => Err(format!("the header {name} cannot be changed")),
        name => Ok(name),
    };
    let pair = |header: &NamedValue| Ok((name(&header.name)?, header_value(&header.value)?));
    Ok(Box::new(HeaderEdit {
        set: edit.set.iter().map(pair).collect::<Result<_, String>>()?,
        add: edit.add.iter().map(pair).collect::<Result<_, String>>()?,
        remove: edit.remove.iter().map(Text::as_str).map(name).collect::<Result<_, _>>()?,
    }))
}

fn path_edit(edit: &PathModifier) -> Result<PathEdit, String> {
    let path = |text: &str| {
        let path = format!("/{}", text.trim_start_matches('/'));
        let is_valid = path.parse::<PathAndQuery>().is_ok_and(|parsed| parsed.path() == path);
        if is_valid { Ok(path) } else { Err(format!("{path:?} is no valid path")) }
    };
    match edit.kind.as_str() {
        "ReplaceFullPath" => Ok(PathEdit::Full(path(&edit.full)?.into())),
        "ReplacePrefixMatch" => Ok(PathEdit::Prefix(path(&edit.prefix)?.trim_end_matches('/').into())),
        other => Err(format!("the change of paths {other:?} is not supported")),
    }
}

pub(super) fn rewrite(rewrite: &UrlSpec) -> Result<Vec<Filter>, String> {
    let host = rewrite.hostname.as_deref().map(|host| header_value(host).map(Filter::RewriteHost));
    let path = rewrite.path.as_ref().map(|path| path_edit(path).map(Filter::RewritePath));
    host.into_iter().chain(path).collect()
}

pub(super) fn redirect(redirect: &UrlSpec) -> Result<Filter, String> {
    let code = redirect.status_code.unwrap_or(302);
    let status = StatusCode::from_u16(code).ok().filter(|_| matches!(code, 301..=303 | 307 | 308));
    let status = status.ok_or_else(|| format!("a redirect cannot have the status {code}"))?;
    let is_https = match redirect.scheme.as_deref() {
        Some(other) if other != "http" && other != "https" => {
            return Err(format!("the scheme {other:?} is not supported"));
        }
        scheme => scheme.map(|scheme| scheme == "https"),
    };
    let (host, port) = (redirect.hostname.as_deref().map(Box::from), redirect.port);
    let path = redirect.path.as_ref().map(path_edit).transpose()?;
    Ok(Filter::Redirect(Box::new(Redirect {
        status,
        location: Location::Edited { is_https, host, port, path },
    })))
}

pub(super) fn cors(cors: &CorsSpec) -> Result<Filter, String> {
    let list = |names: &[Text]| match texts(names) {
        names if names.is_empty() => Ok(None),
        names if names.contains(&"*") => header_value("*").map(Some),
        names => header_value(&names.join(", ")).map(Some),
    };
    Ok(Filter::Cors(Arc::new(Cors {
        origins: cors.origins.iter().map(Text::as_str).map(Cors::origin).collect(),
        methods: list(&cors.methods)?,
        headers: list(&cors.headers)?,
        exposed: list(&cors.exposed)?,
        credentials: cors.credentials,
        max_age: cors.max_age.unwrap_or(5),
    })))
}
