//! Conversion between stored and served versions of objects.

use serde_json::Value;
use skep_api::Resource;
use skep_object::object::View;
use skep_object::{Object, Status};
use std::sync::Arc;

/// Number of objects that are projected at a time, since the whole of each is decoded.
const PROJECTED: usize = 256;
/// Maximum size of several objects that are converted at a time, in bytes: responses of webhooks are limited.
const CONVERTED: usize = 4 << 20;

fn missing_object_error() -> Status {
    Status::internal("a conversion returned fewer objects than it was given")
}

/// The number of objects, given by their sizes, to convert at a time.
fn batch(sizes: impl Iterator<Item = usize>) -> usize {
    let mut total = 0;
    let fitting = sizes.take_while(|size| {
        total += size;
        total <= CONVERTED
    });
    fitting.count().max(1)
}

/// Converts a stored object to the version of the row.
pub(super) async fn to_served(row: &Resource, stored: Arc<Object>) -> Result<Arc<Object>, Status> {
    if row.stored.is_none() {
        return Ok(stored);
    }
    all_to_served(row, vec![stored]).await?.pop().ok_or_else(missing_object_error)
}

/// Converts stored objects to the version of the row, in the same order. Each object caches the result.
pub(super) async fn all_to_served(
    row: &Resource,
    stored: Vec<Arc<Object>>,
) -> Result<Vec<Arc<Object>>, Status> {
    let Some(form) = &row.stored else { return Ok(stored) };
    let mut out = stored;
    let mut missing = Vec::new();
    for (at, object) in out.iter_mut().enumerate() {
        match object.cached_conversion(form.id()) {
            Some(View::Same) => {}
            Some(View::Other(view)) => *object = view,
            None => missing.push(at),
        }
    }
    let fields: Vec<&str> = row.selectable_fields.iter().map(AsRef::as_ref).collect();
    // Other conversions may call a webhook, which gets as many objects at once as possible.
    let most = if form.is_projection { PROJECTED } else { usize::MAX };
    let mut waiting = missing.as_slice();
    while !waiting.is_empty() {
        let objects = waiting.iter().take(most).filter_map(|at| out.get(*at));
        let (missing, later) = waiting.split_at(batch(objects.map(|object| object.body().len())));
        waiting = later;
        let trees: Vec<Value> =
            missing.iter().filter_map(|at| out.get(*at)).map(|object| object.value()).collect();
        let converted = form.convert.to_served(trees).await?;
        if converted.len() != missing.len() {
            return Err(Status::internal(
                "a conversion returned a different number of objects than it was given",
            ));
        }
        for (at, tree) in missing.iter().zip(converted) {
            let Some(object) = out.get_mut(*at) else { continue };
            let view = view(object, tree, &fields)?;
            object.cache_conversion(form.id(), view.clone());
            if let View::Other(view) = view {
                *object = view;
            }
        }
        if !waiting.is_empty() {
            tokio::task::yield_now().await;
        }
    }
    Ok(out)
}

/// Wraps the result of a conversion; shares the object's buffer if the bytes are equal.
fn view(object: &Arc<Object>, tree: Value, fields: &[&str]) -> Result<View, Status> {
    let body = Object::canonical(tree).map_err(Status::internal)?;
    let same = body == object.body();
    if same && fields.is_empty() && !object.has_fields() {
        return Ok(View::Same);
    }
    let body = if same { object.body().clone() } else { body };
    let other = Object::from_stored(body, object.revision(), fields).map_err(Status::internal)?;
    Ok(View::Other(Arc::new(other)))
}

/// Converts an object from the version of the row to the storage version.
pub(super) async fn to_stored(row: &Resource, tree: Value) -> Result<Value, Status> {
    match &row.stored {
        None => Ok(tree),
        Some(form) => form.convert.to_stored(vec![tree]).await?.pop().ok_or_else(missing_object_error),
    }
}

/// Converts an object between two versions of a resource, given by their rows.
pub async fn convert(from: &Resource, to: &Resource, tree: Value) -> Result<Value, Status> {
    let stored = to_stored(from, tree).await?;
    match &to.stored {
        None => Ok(stored),
        Some(form) => form.convert.to_served(vec![stored]).await?.pop().ok_or_else(missing_object_error),
    }
}
