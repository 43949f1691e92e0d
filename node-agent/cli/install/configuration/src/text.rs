//! Reads text files that people write.

use anyhow::{Result, anyhow};
use std::path::Path;

/// Reads a text file in UTF-8, or in UTF-16 with a byte order mark.
///
/// # Errors
/// Names the file.
pub fn read(file: &Path) -> Result<String> {
    skep_base::text::read(file).map_err(|error| {
        let link = if file.is_symlink() { ", which is a link" } else { "" };
        anyhow!("cannot read {}{link}: {error}", file.display())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_to_a_missing_file_is_named() {
        let link = std::env::temp_dir().join(format!("skep-text-{}", std::process::id()));
        let _ = std::fs::remove_file(&link);
        std::os::unix::fs::symlink("/nonexistent", &link).unwrap();
        let error = read(&link).unwrap_err().to_string();
        std::fs::remove_file(&link).unwrap();
        assert!(error.contains("which is a link"), "{error}");
    }
}
