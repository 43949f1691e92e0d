//! Reads files with environment variables from emptyDir volumes.
//!
//! Containers that share the volume choose what is at the path: links lead nowhere outside of it, and nothing but a regular file is
//! opened, since others can block the agent or act on the machine.

use super::{VolumeError, Volumes};
use k8s_openapi::api::core::v1::Pod;
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, open, openat2};
use nix::sys::stat::{Mode, SFlag, fstat};
use skep_pods_lifecycle::pod::sandbox::id;
use std::fs::File;
use std::io::{self, Error, ErrorKind, Read};
use std::os::fd::AsRawFd;
use std::path::Path;

/// Maximum size of a file in bytes: more does not fit into the environment of a process.
const MAX: u64 = 1 << 20;

/// Reads a file below a volume; `None` if it does not exist.
fn read(volume: &Path, file: &Path) -> io::Result<Option<String>> {
    let path_only = OFlag::O_PATH | OFlag::O_CLOEXEC;
    let top = open(volume, path_only | OFlag::O_DIRECTORY, Mode::empty())?;
    let how = OpenHow::new()
        .flags(path_only)
        .resolve(ResolveFlag::RESOLVE_IN_ROOT | ResolveFlag::RESOLVE_NO_MAGICLINKS);
    let found = match openat2(&top, file, how).map_err(Error::from) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        other => other?,
    };
    if SFlag::from_bits_truncate(fstat(&found)?.st_mode) & SFlag::S_IFMT != SFlag::S_IFREG {
        return Err(Error::new(ErrorKind::InvalidInput, "it is not a regular file"));
    }
    let opened = File::open(format!("/proc/self/fd/{}", found.as_raw_fd()))?;
    let mut text = String::new();
    opened.take(MAX + 1).read_to_string(&mut text)?;
    if text.len() as u64 > MAX {
        return Err(Error::new(ErrorKind::InvalidInput, "it is larger than 1 MiB"));
    }
    Ok(Some(text))
}

impl Volumes {
    /// The contents of a file with environment variables in a volume of a pod; `None` if it does not exist.
    pub async fn env_file(&self, pod: &Pod, name: &str, file: &str) -> Result<Option<String>, VolumeError> {
        let mut volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
        let volume = volumes.find(|volume| volume.name == name && volume.empty_dir.is_some());
        let dir = volume.and_then(|volume| self.dir(id(pod).uid, volume));
        let dir =
            dir.ok_or_else(|| VolumeError::Mount(format!("no emptyDir volume with the name {name:?}")))?;
        let path = file.to_owned();
        let contents = tokio::task::spawn_blocking(move || read(&dir, Path::new(&path))).await;
        contents.map_err(Error::other).flatten().map_err(|error| {
            VolumeError::Mount(format!("cannot read environment file {file:?} in volume {name:?}: {error}"))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;
    use std::os::unix::fs::symlink;

    #[test]
    fn only_regular_files_in_the_volume_are_read() {
        let dir = tempfile::tempdir().unwrap();
        let volume = dir.path().join("volume");
        fs::create_dir_all(volume.join("a")).unwrap();
        fs::write(volume.join("a/env"), "inside").unwrap();
        fs::write(dir.path().join("secret"), "outside").unwrap();
        symlink("/a/env", volume.join("link")).unwrap();
        symlink("../secret", volume.join("away")).unwrap();
        symlink(dir.path().join("secret"), volume.join("far")).unwrap();
        nix::unistd::mkfifo(&volume.join("pipe"), Mode::S_IRWXU).unwrap();
        fs::write(volume.join("large"), vec![b'a'; 1 << 21]).unwrap();
        let read = |file: &str| read(&volume, Path::new(file)).map_err(|error| error.to_string());
        for file in ["a/env", "./a/env", "link"] {
            assert_eq!(read(file), Ok(Some("inside".into())), "{file}");
        }
        for file in ["none", "a/none", "away", "far"] {
            assert_eq!(read(file), Ok(None), "{file}");
        }
        assert!(read("pipe").unwrap_err().contains("not a regular file"));
        assert!(read("a").unwrap_err().contains("not a regular file"));
        assert!(read("large").unwrap_err().contains("larger than 1 MiB"));
    }
}
