//! Reading the JSON of objects that the API server has validated. What is missing or of another type is empty.

use serde_json::Value;

pub(crate) trait Fields {
    fn text_or<'a>(&'a self, key: &str, default: &'a str) -> &'a str;
    fn items(&self, key: &str) -> &[Value];
    fn number<T: TryFrom<u64>>(&self, key: &str) -> Option<T>;

    fn text(&self, key: &str) -> &str {
        self.text_or(key, "")
    }

    fn texts(&self, key: &str) -> Vec<&str> {
        self.items(key).iter().filter_map(Value::as_str).collect()
    }
}

impl Fields for Value {
    fn text_or<'a>(&'a self, key: &str, default: &'a str) -> &'a str {
        self[key].as_str().unwrap_or(default)
    }

    fn items(&self, key: &str) -> &[Value] {
        self[key].as_array().map_or(&[], Vec::as_slice)
    }

    fn number<T: TryFrom<u64>>(&self, key: &str) -> Option<T> {
        self[key].as_u64()?.try_into().ok()
    }
}

/// The items of a text with commas.
pub(crate) fn list(text: &str) -> impl Iterator<Item = &str> {
    text.split(',').map(str::trim).filter(|item| !item.is_empty())
}
