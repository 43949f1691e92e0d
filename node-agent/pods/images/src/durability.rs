//! Writes the files of unpacked images to the disk. The container runtime records durably that it has unpacked an image, but leaves the
//! files themselves to the kernel, which writes them within about half a minute. After a power failure in that time they would be empty,
//! and every container of the image would fail until somebody removes it.

use super::Images;
use std::fs::File;

impl Images {
    /// Begins to write the files of an image to the disk, unless that was done before. For calls after the creation of a container, because
    /// that is when the runtime unpacks an imported image.
    pub fn persist(&self, id: String) {
        if !self.0.persisted.lock().insert(id.clone()) {
            return;
        }
        let images = self.clone();
        tokio::spawn(async move {
            if let Err(error) = images.sync().await {
                tracing::warn!(image = %id, %error, "cannot write an image to the disk: a power failure may damage it");
                images.0.persisted.lock().remove(&id);
            }
        });
    }

    /// Writes everything in the file system of the images to the disk.
    async fn sync(&self) -> Result<(), String> {
        let dir = self.0.rt.image_dir().await.map_err(|error| error.to_string())?;
        let sync = move || -> std::io::Result<()> { Ok(nix::unistd::syncfs(File::open(dir)?)?) };
        let done = tokio::task::spawn_blocking(sync).await.map_err(|error| error.to_string())?;
        done.map_err(|error| error.to_string())
    }
}
