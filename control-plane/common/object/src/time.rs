//! Times in objects.

/// Formats a time with seconds, like `metav1.Time`.
pub fn rfc3339(at: jiff::Timestamp) -> String {
    format!("{at:.0}")
}

#[cfg(test)]
mod tests {
    #[test]
    fn times_have_whole_seconds() {
        let at = "2026-05-01T02:03:04.999Z".parse().unwrap();
        assert_eq!(super::rfc3339(at), "2026-05-01T02:03:04Z");
    }
}
