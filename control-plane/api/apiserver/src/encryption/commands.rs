//! The offline commands: they change the data of a stopped server.

use super::keyfile::KeyFile;
use super::{Encryption, EncryptionError, KMS_WAIT, Settings, hex};
use skep_store::{Config, DataDir, DataFormat, Store};

/// Encrypts the data of a server that an earlier release made. Earlier releases cannot read it afterwards. If this is interrupted, no
/// data is lost, and another call completes it.
///
/// # Errors
/// If the server runs, or a key or provider is missing.
pub async fn enable(settings: &Settings) -> Result<(), EncryptionError> {
    write_again(settings, false).await
}

/// Encrypts all data with new keys and removes the old ones. If this is interrupted, no data is lost, and the old keys stay until another
/// call completes it.
///
/// # Errors
/// As [`enable`], and if the data is not encrypted yet.
pub async fn rotate(settings: &Settings) -> Result<(), EncryptionError> {
    write_again(settings, true).await
}

async fn write_again(settings: &Settings, renew: bool) -> Result<(), EncryptionError> {
    let path = settings.data_dir.join("store");
    let refused = |why: &str| EncryptionError::Refused(format!("{} {why}", path.display()));
    match DataFormat::of(&path)? {
        DataFormat::New => {
            return Err(refused(
                "holds no data: name the server's data directory. A new server encrypts from the start",
            ));
        }
        DataFormat::Plain if renew => {
            return Err(refused("is not encrypted yet: run `skep-server encryption enable`"));
        }
        DataFormat::Plain | DataFormat::Encrypted => {}
    }
    let dir = DataDir::lock(&path)?;
    let encryption = Encryption::open(settings, dir.format(), renew, KMS_WAIT).await?;
    let config = Config { cipher: Some(encryption.cipher.clone()), ..Config::new(&path) };
    // The keys must not be removed while another process can open the data.
    let locked = Store::rewrite(dir, config).await?;
    encryption.remove_old_keys().await?;
    drop(locked);
    Ok(())
}

/// Describes whether the data is encrypted, and the keys. The server may run.
///
/// # Errors
/// If the data or the key file cannot be read.
pub fn status(settings: &Settings) -> Result<String, EncryptionError> {
    let path = settings.data_dir.join("store");
    let state = match DataFormat::of(&path)? {
        DataFormat::New => "holds no data yet",
        DataFormat::Plain => {
            "is not encrypted, and earlier releases can read it. `skep-server encryption enable` changes both"
        }
        DataFormat::Encrypted => "is encrypted",
    };
    let mut text = format!("{} {state}\n", path.display());
    if let Some(file) = KeyFile::read(&settings.data_dir)? {
        text += &format!("{} has {} keys\n", file.path.display(), file.records.len());
        for record in &file.records {
            text += &format!("{} of {}, provider {}\n", hex(&record.id), record.created, record.provider);
        }
    }
    Ok(text)
}
