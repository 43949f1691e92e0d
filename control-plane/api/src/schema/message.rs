//! Paths in messages, built from the innermost part outwards.

use crate::budget::{MAX_PATH, cut_owned};

/// Prefixes all paths after the first `known` ones.
pub(super) fn prefix(paths: &mut [String], known: usize, part: impl Fn() -> String) {
    let Some(paths) = paths.get_mut(known..).filter(|paths| !paths.is_empty()) else { return };
    let part = cut_owned(part(), MAX_PATH);
    for path in paths {
        let joint = if path.starts_with('[') { "" } else { "." };
        *path = cut_owned(format!("{part}{joint}{path}"), MAX_PATH);
    }
}

/// The Go type of a structure: `v1.PodSpec` for `io.k8s.api.core.v1.PodSpec`.
pub(super) fn go_name(name: &str) -> &str {
    let mut dots = name.rmatch_indices('.');
    match (dots.next(), dots.next()) {
        (Some(_), Some((at, _))) => name.get(at + 1..).unwrap_or(name),
        _ => name,
    }
}

/// The last part of a type's name.
pub(super) fn short_name(name: &str) -> &str {
    name.rsplit('.').next().unwrap_or(name)
}
