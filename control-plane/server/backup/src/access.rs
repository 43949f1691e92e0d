//! Where snapshots are, and the files that give access to them. The files are read for each transfer, so a change needs no restart.

use crate::sealed::Key;
use anyhow::{Context, Result, ensure};
use rusty_s3::Credentials;
use std::fmt;
use std::path::{Path, PathBuf};
use std::str::FromStr;

/// A folder or a file in a bucket: `s3://BUCKET/PATH`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Location {
    pub(crate) bucket: String,
    /// Without slashes at its ends.
    pub(crate) path: String,
}

impl FromStr for Location {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        const FORM: &str =
            "expected s3://BUCKET/FOLDER; the server's address belongs in snapshot-s3-endpoint";
        let rest = text.strip_prefix("s3://").ok_or(FORM)?;
        let (bucket, path) = rest.split_once('/').unwrap_or((rest, ""));
        let is_name = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '.' | '_');
        let parts: Vec<&str> = path.split('/').filter(|part| !part.is_empty()).collect();
        // A URL would resolve them, and so lead to another folder or bucket.
        let has_dots = parts.iter().chain([&bucket]).any(|part| matches!(*part, "." | ".."));
        if bucket.is_empty() || !bucket.chars().all(is_name) || has_dots {
            return Err(FORM);
        }
        Ok(Location { bucket: bucket.to_owned(), path: parts.join("/") })
    }
}

impl fmt::Display for Location {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "s3://{}/{}", self.bucket, self.path)
    }
}

impl Location {
    /// A file in this folder.
    pub(crate) fn join(&self, name: &str) -> Location {
        let path = if self.path.is_empty() { name.to_owned() } else { format!("{}/{name}", self.path) };
        Location { bucket: self.bucket.clone(), path }
    }
}

/// The settings with which snapshots are sent and fetched.
#[derive(Clone, Debug, Default)]
pub struct Access {
    /// The file with the key that encrypts them.
    pub key_file: Option<PathBuf>,
    /// The file with the credentials for S3; by default they are in the environment.
    pub credentials_file: Option<PathBuf>,
    /// URL of the S3 server; by default that of AWS.
    pub endpoint: Option<String>,
    /// Region of the bucket.
    pub region: String,
    /// Whether the bucket is named in the host name instead of the path; by default only for AWS.
    pub is_bucket_in_host: Option<bool>,
    /// The file with the CAs of the S3 server; by default those of the machine.
    pub ca_file: Option<PathBuf>,
}

fn read(file: &Path, setting: &str) -> Result<String> {
    skep_client::text::read(file)
        .with_context(|| format!("cannot read {}, which {setting} names", file.display()))
}

impl Access {
    pub(crate) fn key(&self) -> Result<Key> {
        let file = self
            .key_file
            .as_ref()
            .context("the snapshot is encrypted: name its key in --snapshot-key-file")?;
        Key::new(&read(file, "snapshot-key-file")?).with_context(|| file.display().to_string())
    }

    pub(crate) fn credentials(&self) -> Result<Credentials> {
        let Some(file) = &self.credentials_file else {
            return Credentials::from_env()
                .context("there are no credentials for S3: set snapshot-s3-credentials-file");
        };
        parse_credentials(&read(file, "snapshot-s3-credentials-file")?).with_context(|| {
            format!("{} needs the lines AWS_ACCESS_KEY_ID=… and AWS_SECRET_ACCESS_KEY=…", file.display())
        })
    }

    pub(crate) fn authorities(&self) -> Result<skep_tls::Authorities> {
        let Some(file) = &self.ca_file else { return Ok(skep_tls::Authorities::system()?) };
        let pem = skep_client::text::tidy_pem(&read(file, "snapshot-s3-ca-file")?);
        ensure!(pem.contains("-----BEGIN CERTIFICATE"), "{} has no certificate in PEM", file.display());
        skep_tls::Authorities::from_pem(pem.as_bytes()).with_context(|| file.display().to_string())
    }
}

/// Reads variables as a shell or systemd does, or the file of AWS' tools: its profile `default`, or else its only one.
fn parse_credentials(text: &str) -> Option<Credentials> {
    let mut profiles: Vec<(&str, Vec<(&str, &str)>)> = vec![("[default]", Vec::new())];
    for line in text.lines().map(str::trim) {
        if line.starts_with('[') {
            profiles.push((line, Vec::new()));
        } else if let Some((name, value)) = line.trim_start_matches("export ").split_once('=') {
            profiles.last_mut()?.1.push((name.trim(), value.trim().trim_matches(['"', '\''])));
        }
    }
    let of_profile = |values: &[(&str, &str)]| {
        let value = |name: &str| {
            let found = values.iter().rfind(|(key, _)| key.eq_ignore_ascii_case(name));
            found.map(|(_, value)| *value).filter(|value| !value.is_empty())
        };
        let (id, secret) = (value("aws_access_key_id")?, value("aws_secret_access_key")?);
        Some(match value("aws_session_token") {
            Some(token) => Credentials::new_with_token(id, secret, token),
            None => Credentials::new(id, secret),
        })
    };
    let mut found: Vec<_> =
        profiles.iter().filter_map(|(name, values)| Some((*name, of_profile(values)?))).collect();
    let chosen = found.iter().position(|(name, _)| *name == "[default]" || found.len() == 1)?;
    Some(found.swap_remove(chosen).1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_are_read_as_other_tools_write_them() {
        let expected = Some(Credentials::new("id", "a/b+c="));
        for text in [
            "AWS_ACCESS_KEY_ID=id\nAWS_SECRET_ACCESS_KEY=a/b+c=",
            "# AWS_ACCESS_KEY_ID=old\r\nexport AWS_ACCESS_KEY_ID='id'\r\nexport AWS_SECRET_ACCESS_KEY=\"a/b+c=\"\r\n",
            "[backup]\naws_access_key_id = id\naws_secret_access_key = a/b+c=\n",
            "[other]\naws_access_key_id=x\naws_secret_access_key=y\n[default]\naws_access_key_id=id\naws_secret_access_key=a/b+c=",
        ] {
            assert_eq!(parse_credentials(text), expected, "{text}");
        }
        let two = "[a]\naws_access_key_id=x\naws_secret_access_key=y\n[b]\naws_access_key_id=x\naws_secret_access_key=y";
        for text in ["", "AWS_ACCESS_KEY_ID=id\nAWS_SECRET_ACCESS_KEY=", two] {
            assert_eq!(parse_credentials(text), None, "{text}");
        }
    }

    #[test]
    fn a_location_is_a_bucket_and_a_path_within_it() {
        let file = |text: &str| text.parse::<Location>().map(|folder| folder.join("x").to_string());
        assert_eq!(
            [file("s3://b"), file("s3://b//a b/")],
            [Ok("s3://b/x".into()), Ok("s3://b/a b/x".into())]
        );
        for wrong in [
            "b/a",
            "https://host/b",
            "s3://",
            "s3://id:secret@b/a",
            "s3://host:9000/b",
            "s3://b/../c",
            "s3://..",
        ] {
            assert!(file(wrong).is_err(), "{wrong}");
        }
    }
}
