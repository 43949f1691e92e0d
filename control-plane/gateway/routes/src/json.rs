//! Helpers for lists, in texts and in the trees that the controller edits.

use serde_json::Value;
use skep_views::Text;

/// The items of a JSON list; none for another value.
pub(crate) fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

/// The strings of a list in a view.
pub(crate) fn texts(list: &[Text]) -> Vec<&str> {
    list.iter().map(Text::as_str).collect()
}

/// The items of a text with commas.
pub fn list(text: &str) -> impl Iterator<Item = &str> {
    text.split(',').map(str::trim).filter(|item| !item.is_empty())
}
