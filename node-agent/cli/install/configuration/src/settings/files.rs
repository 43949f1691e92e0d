//! Reads the files of settings.

use super::Settings;
use crate::text;
use anyhow::{Context, Result};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

impl Settings {
    /// Reads the settings of this machine, or of this container of the node image.
    ///
    /// # Errors
    /// Names file, line and key.
    pub fn of_machine(paths: &crate::Paths) -> Result<Self> {
        let mut settings = Settings::default();
        if paths.is_container() {
            settings.add_file(&paths.image_defaults())?;
            settings.add_file(&paths.k3s_defaults())?;
        }
        settings.extend(Settings::read(&paths.config())?);
        Ok(settings)
    }

    /// Reads a file, and then the files in `FILE.d` that end in `.yaml`, by name. Later files take precedence. Missing files are
    /// ignored.
    ///
    /// # Errors
    /// Names file, line and key.
    pub fn read(file: &Path) -> Result<Self> {
        let mut settings = Settings::default();
        settings.add_file(file)?;
        let mut dir = file.as_os_str().to_owned();
        dir.push(".d");
        let listed = std::fs::read_dir(&dir).and_then(|entries| {
            entries.map(|entry| entry.map(|entry| entry.path())).collect::<io::Result<Vec<PathBuf>>>()
        });
        let mut more = match listed {
            Ok(files) => files,
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            Err(error) => {
                return Err(error).with_context(|| format!("cannot read {}", Path::new(&dir).display()));
            }
        };
        more.retain(|path| is_settings_file(path));
        more.sort();
        more.iter().try_for_each(|file| settings.add_file(file))?;
        Ok(settings)
    }

    /// Adds the settings in a file. A missing file has none.
    ///
    /// # Errors
    /// Names file, line and key.
    pub fn add_file(&mut self, file: &Path) -> Result<()> {
        // A link to a missing file is a mistake, and its settings are not the defaults.
        if file.symlink_metadata().is_err_and(|error| error.kind() == ErrorKind::NotFound) {
            return Ok(());
        }
        self.add_text(&text::read(file)?, file)
    }
}

/// Whether a file in the directory of settings is one, and not that of an editor or a package manager.
fn is_settings_file(path: &Path) -> bool {
    let extension = path.extension().unwrap_or_default();
    // Emacs marks an open file by a link with such a name.
    let is_lock = path.file_name().is_some_and(|name| name.to_string_lossy().starts_with(".#"));
    !is_lock && (extension.eq_ignore_ascii_case("yaml") || extension.eq_ignore_ascii_case("yml"))
}

#[cfg(test)]
mod tests {
    use super::super::Origin;
    use super::*;

    #[test]
    fn later_files_take_precedence() {
        let dir = std::env::temp_dir().join(format!("skep-settings-{}", std::process::id()));
        std::fs::create_dir_all(dir.join("config.yaml.d")).unwrap();
        assert!(Settings::read(&dir.join("other.yaml")).unwrap().is_empty());
        std::fs::write(dir.join("config.yaml"), "node-name: a\nuplink: eth0\n").unwrap();
        std::fs::write(dir.join("config.yaml.d/20.yaml"), "node-name: c\n").unwrap();
        std::fs::write(dir.join("config.yaml.d/10.yaml"), "node-name: b\n").unwrap();
        std::fs::write(dir.join("config.yaml.d/30.yaml.old"), "node-name: d\n").unwrap();
        let settings = Settings::read(&dir.join("config.yaml")).unwrap();
        assert_eq!(
            (settings.text("node-name").as_deref(), settings.text("uplink").as_deref()),
            (Some("c"), Some("eth0"))
        );
        assert_eq!(settings.origin("node-name"), Some(&Origin::File(dir.join("config.yaml.d/20.yaml"), 1)));
        std::fs::write(dir.join("config.yaml.d/40.yaml"), b"# Z\xfcrich\n").unwrap();
        assert!(
            Settings::read(&dir.join("config.yaml")).unwrap_err().to_string().contains("save it as UTF-8")
        );
        std::fs::remove_dir_all(dir).unwrap();
    }

    #[test]
    fn a_file_that_is_too_large_or_has_very_many_keys_is_refused() {
        let file = std::env::temp_dir().join(format!("skep-settings-large-{}", std::process::id()));
        let refusal = || Settings::default().add_file(&file).unwrap_err().to_string();
        // A comparison of each key with all earlier ones would take minutes.
        let keys: String = (0..100_000).chain([7]).map(|number| format!("k{number}:\n")).collect();
        std::fs::write(&file, keys).unwrap();
        let repeated = refusal();
        std::fs::File::create(&file).unwrap().set_len(skep_base::text::LARGEST + 1).unwrap();
        let large = refusal();
        std::fs::remove_file(&file).unwrap();
        assert!(repeated.contains("k7 is already set in line 8"), "{repeated}");
        assert!(large.contains("it is larger than 16 MiB"), "{large}");
    }

    #[test]
    fn no_file_with_settings_is_passed_over() {
        let dir = std::env::temp_dir().join(format!("skep-settings-files-{}", std::process::id()));
        let file = dir.join("config.yaml");
        std::fs::create_dir_all(dir.join("config.yaml.d")).unwrap();
        let utf16: Vec<u8> = "\u{feff}node-name: a\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
        std::fs::write(&file, utf16).unwrap();
        std::fs::write(dir.join("config.yaml.d/10.YAML"), "uplink: eth0").unwrap();
        // As an open editor leaves it.
        std::os::unix::fs::symlink("root@a.42", dir.join("config.yaml.d/.#10.yaml")).unwrap();
        let settings = Settings::read(&file).unwrap();
        assert_eq!(settings.text("node-name").as_deref(), Some("a"), "from a Windows editor");
        assert_eq!(settings.text("uplink").as_deref(), Some("eth0"));

        std::fs::remove_file(&file).unwrap();
        std::os::unix::fs::symlink("/nonexistent/config.yaml", &file).unwrap();
        let error = Settings::read(&file).unwrap_err().to_string();
        assert!(error.contains("config.yaml, which is a link"), "{error}");
        std::fs::remove_dir_all(dir).unwrap();
    }

    #[test]
    fn the_settings_of_a_container_take_precedence_over_the_defaults_of_the_image() {
        let dir = std::env::temp_dir().join(format!("skep-image-{}", std::process::id()));
        let paths = crate::Paths::below(&dir);
        let tunnel = || Settings::of_machine(&paths).unwrap().text("tunnel");
        assert_eq!(tunnel(), None);
        let defaults = include_bytes!("../../../packaging/node/defaults.yaml");
        crate::files::replace(&paths.image_defaults(), defaults, 0o644).unwrap();
        assert_eq!(tunnel().unwrap(), "always");
        crate::files::replace(&paths.config(), b"tunnel: never", 0o644).unwrap();
        assert_eq!(tunnel().unwrap(), "never");
        std::fs::remove_dir_all(dir).unwrap();
    }
}
