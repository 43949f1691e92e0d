//! Replaces the host name in requests. Clients in Go send the path of the socket in its place, and hyper refuses such requests, since
//! a path is no host name. Nothing depends on the name.
//!
//! The formats are those of RFC 9113 (frames) and RFC 7541 (header fields).

use std::io;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream};
use tokio::net::UnixStream;

/// Length of what a client sends before its first frame.
const PREFACE: usize = 24;
/// Length of a frame without its payload.
const HEAD: usize = 9;
/// Largest payload that a client may send, as the server does not allow more.
const MAX_PAYLOAD: usize = 16 << 10;
/// Type of the frames that begin a request.
const HEADERS: u8 = 1;
/// Flags of these frames: the payload has padding, or a priority.
const PADDED: u8 = 8;
const PRIORITY: u8 = 0x20;
/// Index of the field with the host name in the static table.
const AUTHORITY: usize = 1;
/// The name in its place. Server and client remember fields until their sizes exceed a limit. With a short name, the server never
/// forgets one before the client does.
const HOST: &[u8] = b"\x01h";

/// Connects a client with the server.
pub(super) async fn relay(client: UnixStream, server: DuplexStream) -> io::Result<()> {
    let (mut from_client, mut to_client) = client.into_split();
    let (mut from_server, mut to_server) = tokio::io::split(server);
    let requests = async {
        let copied = copy_requests(&mut from_client, &mut to_server).await;
        to_server.shutdown().await.and(copied)
    };
    let responses = async {
        let copied = tokio::io::copy(&mut from_server, &mut to_client).await;
        to_client.shutdown().await.and(copied.map(drop))
    };
    tokio::try_join!(requests, responses).map(drop)
}

async fn copy_requests(
    from: &mut (impl AsyncRead + Unpin),
    to: &mut (impl AsyncWrite + Unpin),
) -> io::Result<()> {
    let mut preface = [0; PREFACE];
    from.read_exact(&mut preface).await?;
    to.write_all(&preface).await?;
    loop {
        let mut head = [0; HEAD];
        match from.read_exact(&mut head).await {
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(()),
            Err(error) => return Err(error),
        }
        let [a, b, c, kind, flags, ..] = head;
        let length = usize::from(a) << 16 | usize::from(b) << 8 | usize::from(c);
        if length > MAX_PAYLOAD {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "a frame is too long"));
        }
        let mut payload = vec![0; length];
        from.read_exact(&mut payload).await?;
        if kind == HEADERS
            && let Some(changed) = with_host(flags, &payload)
        {
            payload = changed;
            let length = u32::try_from(payload.len()).unwrap_or_default().to_be_bytes();
            head[..3].copy_from_slice(&length[1..]);
        }
        to.write_all(&head).await?;
        to.write_all(&payload).await?;
    }
}

/// The payload of a HEADERS frame with another host name; `None` if it cannot be read.
fn with_host(flags: u8, payload: &[u8]) -> Option<Vec<u8>> {
    if flags & PADDED != 0 {
        return None;
    }
    let mut at = if flags & PRIORITY != 0 { 5 } else { 0 };
    let mut out = payload.get(..at)?.to_vec();
    while let Some(&first) = payload.get(at) {
        let start = at;
        // Fields from a table, fields with a value, and changes of the table's size; see RFC 7541, section 6.
        let (bits, has_value) = match first {
            0x80.. => (7, false),
            0x40.. => (6, true),
            0x20.. => (5, false),
            _ => (4, true),
        };
        let index = integer(payload, &mut at, bits)?;
        if has_value {
            if index == 0 {
                skip_string(payload, &mut at)?;
            }
            let value = at;
            skip_string(payload, &mut at)?;
            if index == AUTHORITY {
                out.extend(payload.get(start..value)?);
                out.extend(HOST);
                continue;
            }
        }
        out.extend(payload.get(start..at)?);
    }
    Some(out)
}

/// Reads an integer whose first bits are the last ones of a byte.
fn integer(bytes: &[u8], at: &mut usize, bits: u32) -> Option<usize> {
    let mut next = || {
        let byte = bytes.get(*at).copied();
        *at += 1;
        byte.map(usize::from)
    };
    let most = (1 << bits) - 1;
    let mut value = next()? & most;
    if value < most {
        return Some(value);
    }
    for shift in [0, 7, 14] {
        let byte = next()?;
        value += (byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Some(value);
        }
    }
    None
}

/// Skips a string, which may be compressed.
fn skip_string(bytes: &[u8], at: &mut usize) -> Option<()> {
    let length = integer(bytes, at, 7)?;
    *at += length;
    (*at <= bytes.len()).then_some(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_host_name_changes() {
        // The method, a host name that is added to the table, a field with a name of its own, and one from the table.
        let fields = b"\x83\x41\x05/a/b!\x40\x01x\x01y\xbe";
        let expected = b"\x83\x41\x01h\x40\x01x\x01y\xbe";
        assert_eq!(with_host(4, fields).as_deref(), Some(&expected[..]));
        let with_priority = [&[0, 0, 0, 0, 9][..], fields].concat();
        let expected = [&[0, 0, 0, 0, 9][..], expected].concat();
        assert_eq!(with_host(4 | PRIORITY, &with_priority), Some(expected));
        assert_eq!(with_host(PADDED, fields), None);
    }

    #[test]
    fn long_values_are_skipped_and_incomplete_ones_refused() {
        let long = [&b"\x44\x7f\x49"[..], &[b'a'; 200], b"\x86"].concat();
        assert_eq!(with_host(4, &long), Some(long.clone()));
        for end in 1..202 {
            assert_eq!(with_host(4, &long[..end]), None, "{end}");
        }
        assert_eq!(with_host(4, b"\xff\xff\xff\xff\xff"), None);
        assert_eq!(with_host(PRIORITY, b"\x00"), None);
    }
}
