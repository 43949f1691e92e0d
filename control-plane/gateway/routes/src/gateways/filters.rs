//! The filters of HTTPRoutes and GRPCRoutes that refer to no other object. Errors are phrases for the route's status.

use crate::json::Fields;
use crate::table::{Cors, Filter, HeaderEdit, Location, PathEdit, Redirect, is_reserved};
use http::uri::PathAndQuery;
use http::{HeaderName, HeaderValue, StatusCode};
use serde_json::Value;
use std::sync::Arc;

pub(super) fn header_name(name: &str) -> Result<HeaderName, String> {
    name.parse().map_err(|_| format!("{name:?} is no valid name of a header"))
}

fn header_value(value: &str) -> Result<HeaderValue, String> {
    value.parse().map_err(|_| format!("{value:?} is no valid value of a header"))
}

pub(super) fn header_edit(edit: &Value) -> Result<Box<HeaderEdit>, String> {
    let name = |name: &str| match header_name(name)? {
        name if is_reserved(&name) => Err(format!("the header {name} cannot be changed")),
        name => Ok(name),
    };
    let pair = |header: &Value| Ok((name(header.text("name"))?, header_value(header.text("value"))?));
    Ok(Box::new(HeaderEdit {
        set: edit.items("set").iter().map(pair).collect::<Result<_, String>>()?,
        add: edit.items("add").iter().map(pair).collect::<Result<_, String>>()?,
        remove: edit.texts("remove").into_iter().map(name).collect::<Result<_, _>>()?,
    }))
}

fn path_edit(edit: &Value) -> Result<PathEdit, String> {
    let path = |field: &str| {
        let path = format!("/{}", edit.text(field).trim_start_matches('/'));
        let is_valid = path.parse::<PathAndQuery>().is_ok_and(|parsed| parsed.path() == path);
        if is_valid { Ok(path) } else { Err(format!("{path:?} is no valid path")) }
    };
    match edit.text("type") {
        "ReplaceFullPath" => Ok(PathEdit::Full(path("replaceFullPath")?.into())),
        "ReplacePrefixMatch" => {
            Ok(PathEdit::Prefix(path("replacePrefixMatch")?.trim_end_matches('/').into()))
        }
        other => Err(format!("the change of paths {other:?} is not supported")),
    }
}

pub(super) fn rewrite(rewrite: &Value) -> Result<Vec<Filter>, String> {
    let host = rewrite["hostname"].as_str().map(|host| header_value(host).map(Filter::RewriteHost));
    let path = rewrite.get("path").map(|path| path_edit(path).map(Filter::RewritePath));
    host.into_iter().chain(path).collect()
}

pub(super) fn redirect(redirect: &Value) -> Result<Filter, String> {
    let code = redirect.number("statusCode").unwrap_or(302);
    let status = StatusCode::from_u16(code).ok().filter(|_| matches!(code, 301..=303 | 307 | 308));
    let status = status.ok_or_else(|| format!("a redirect cannot have the status {code}"))?;
    let is_https = match redirect["scheme"].as_str() {
        Some(other) if other != "http" && other != "https" => {
            return Err(format!("the scheme {other:?} is not supported"));
        }
        scheme => scheme.map(|scheme| scheme == "https"),
    };
    let (host, port) = (redirect["hostname"].as_str().map(Box::from), redirect.number("port"));
    let path = redirect.get("path").map(path_edit).transpose()?;
    Ok(Filter::Redirect(Box::new(Redirect {
        status,
        location: Location::Edited { is_https, host, port, path },
    })))
}

pub(super) fn cors(cors: &Value) -> Result<Filter, String> {
    let list = |field: &str| match cors.texts(field) {
        names if names.is_empty() => Ok(None),
        names if names.contains(&"*") => header_value("*").map(Some),
        names => header_value(&names.join(", ")).map(Some),
    };
    Ok(Filter::Cors(Arc::new(Cors {
        origins: cors.texts("allowOrigins").into_iter().map(Cors::origin).collect(),
        methods: list("allowMethods")?,
        headers: list("allowHeaders")?,
        exposed: list("exposeHeaders")?,
        credentials: cors["allowCredentials"] == true,
        max_age: cors.number("maxAge").unwrap_or(5),
    })))
}
