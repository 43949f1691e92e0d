//! systemd's private socket, which also works on machines without a message bus. systemd names `org.freedesktop.systemd1` as the sender
//! there, and zbus refuses every message whose sender has no unique name. Such a name begins with a colon.

use std::io;
use std::path::Path;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;

/// The bytes before that name in a header: the code of the field, its signature, and the length of the name.
const BEFORE_SENDER: u64 = u64::from_be_bytes(*b"\x07\x01s\0\0\0\0\0") | 24_u32.to_be() as u64;

/// Connects, and returns a stream in which a colon replaces the first letter of the sender. It works as long as the runtime does.
pub(super) async fn connect(path: &Path) -> io::Result<std::os::unix::net::UnixStream> {
    let (mut from_systemd, mut to_systemd) = UnixStream::connect(path).await?.into_split();
    let (near, far) = UnixStream::pair()?;
    let (mut from_client, mut to_client) = far.into_split();
    tokio::spawn(async move { tokio::io::copy(&mut from_client, &mut to_systemd).await });
    tokio::spawn(async move {
        let (mut buffer, mut last_bytes) = (vec![0; 4096], 0);
        while let Ok(length @ 1..) = from_systemd.read(&mut buffer).await {
            for byte in &mut buffer[..length] {
                if last_bytes == BEFORE_SENDER && *byte == b'o' {
                    *byte = b':';
                }
                last_bytes = last_bytes << 8 | u64::from(*byte);
            }
            to_client.write_all(&buffer[..length]).await?;
        }
        io::Result::Ok(())
    });
    near.into_std()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_the_sender_changes_wherever_a_read_ends() {
        const NAME: &str = "org.freedesktop.systemd1";
        let signal = zbus::Message::signal("/a", NAME, "JobRemoved").sender(":rg.freedesktop.systemd1");
        let wanted = signal.build(&NAME).unwrap().data().to_vec();
        let mut sent = wanted.clone();
        sent[wanted.windows(4).position(|bytes| bytes == b":rg.").unwrap()] = b'o';

        let dir = tempfile::tempdir().unwrap();
        let listener = tokio::net::UnixListener::bind(dir.path().join("private")).unwrap();
        let mut client = UnixStream::from_std(connect(&dir.path().join("private")).await.unwrap()).unwrap();
        let mut systemd = listener.accept().await.unwrap().0;
        let mut got = Vec::new();
        for byte in sent {
            systemd.write_u8(byte).await.unwrap();
            got.push(client.read_u8().await.unwrap());
        }
        assert_eq!(got, wanted);
    }
}
