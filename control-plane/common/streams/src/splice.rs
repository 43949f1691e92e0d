//! Copies bytes between two connections, in both directions.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, split};

/// How long one direction may copy nothing after the other has ended.
const HALF_CLOSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Buffer size of one direction, in bytes.
const BUFFER_BYTES: usize = 32 << 10;

/// Copies in both directions until both have ended, one has failed, or one has ended and the other copies nothing for ten seconds. A
/// direction ends when its sender closes it or its receiver accepts no more. Buffers at most 32 KiB per direction, so a slow reader
/// slows down the sender.
///
/// # Errors
/// Those of the connections.
pub async fn splice<A, B>(one: A, other: B) -> io::Result<()>
where
    A: AsyncRead + AsyncWrite,
    B: AsyncRead + AsyncWrite,
{
    let (one_in, one_out) = split(one);
    let (other_in, other_out) = split(other);
    let copied = AtomicU64::new(0);
    let forward = copy(one_in, other_out, &copied);
    let backward = copy(other_in, one_out, &copied);
    tokio::pin!(forward, backward);
    tokio::select! {
        ended = &mut forward => { ended?; finish(backward, &copied).await }
        ended = &mut backward => { ended?; finish(forward, &copied).await }
    }
}

/// Waits for the end of the second direction as long as it copies something.
async fn finish(
    mut rest: impl Future<Output = io::Result<()>> + Unpin,
    copied: &AtomicU64,
) -> io::Result<()> {
    loop {
        let before = copied.load(Ordering::Relaxed);
        match tokio::time::timeout(HALF_CLOSE_TIMEOUT, &mut rest).await {
            Ok(ended) => return ended,
            Err(_) if copied.load(Ordering::Relaxed) == before => return Ok(()),
            Err(_) => {}
        }
    }
}

/// Copies one direction, then closes it. Adds the number of bytes to `copied`.
///
/// # Errors
/// Those of reading, and of closing.
async fn copy(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    copied: &AtomicU64,
) -> io::Result<()> {
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        let read = from.read(&mut buffer).await?;
        let Some(part) = buffer.get(..read).filter(|part| !part.is_empty()) else { break };
        if to.write_all(part).await.is_err() || to.flush().await.is_err() {
            // What the receiver has sent before, such as the exit status of a command that did not read all input, must still arrive.
            return Ok(());
        }
        copied.fetch_add(read as u64, Ordering::Relaxed);
    }
    to.shutdown().await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn data_flows_after_one_side_is_half_closed() {
        let (mut client, near) = tokio::io::duplex(64);
        let (far, mut server) = tokio::io::duplex(64);
        let spliced = tokio::spawn(splice(near, far));
        client.write_all(b"question").await.unwrap();
        client.shutdown().await.unwrap();
        let mut requested = Vec::new();
        server.read_to_end(&mut requested).await.unwrap();
        assert_eq!(requested, b"question");
        // The client has closed its side; the response still arrives.
        let answer = vec![7; 100_000];
        let (sent, got) = tokio::join!(
            async {
                server.write_all(&answer).await.unwrap();
                server.shutdown().await.unwrap();
                answer.len()
            },
            async {
                let mut got = Vec::new();
                client.read_to_end(&mut got).await.unwrap();
                got.len()
            }
        );
        assert_eq!(sent, got);
        spliced.await.unwrap().unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_long_answer_is_complete() {
        let (mut client, near) = tokio::io::duplex(64);
        let (far, mut server) = tokio::io::duplex(64);
        tokio::spawn(splice(near, far));
        client.shutdown().await.unwrap();
        for _ in 0..5 {
            tokio::time::sleep(HALF_CLOSE_TIMEOUT / 2).await;
            server.write_all(b"part ").await.unwrap();
        }
        drop(server);
        let mut answer = String::new();
        client.read_to_string(&mut answer).await.unwrap();
        assert_eq!(answer, "part ".repeat(5));
    }

    #[tokio::test]
    async fn the_last_output_arrives_although_no_more_input_is_accepted() {
        let (mut client, near) = tokio::io::duplex(4);
        let (far, mut server) = tokio::io::duplex(64);
        server.write_all(b"exit status 1").await.unwrap();
        drop(server);
        client.write_all(b"more").await.unwrap();
        let spliced = tokio::spawn(splice(near, far));
        let mut output = Vec::new();
        client.read_to_end(&mut output).await.unwrap();
        assert_eq!(output, b"exit status 1");
        spliced.await.unwrap().unwrap();
    }

    #[tokio::test]
    async fn closing_one_connection_closes_the_other() {
        let (client, near) = tokio::io::duplex(64);
        let (far, mut server) = tokio::io::duplex(64);
        let spliced = tokio::spawn(splice(near, far));
        drop(client);
        assert_eq!(server.read(&mut [0; 8]).await.unwrap(), 0, "the other side is closed");
        drop(server);
        let _ = spliced.await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_peer_that_does_not_close_times_out() {
        let (client, near) = tokio::io::duplex(64);
        let (far, _server_that_hangs) = tokio::io::duplex(64);
        let spliced = tokio::spawn(splice(near, far));
        drop(client);
        spliced.await.unwrap().unwrap();
    }

    #[tokio::test]
    async fn a_slow_reader_slows_down_the_sender() {
        let (mut client, near) = tokio::io::duplex(64);
        let (far, _server_that_does_not_read) = tokio::io::duplex(64);
        tokio::spawn(splice(near, far));
        let mut taken = 0;
        while let Ok(written) =
            tokio::time::timeout(Duration::from_millis(200), client.write(&[0; 1024])).await
        {
            taken += written.unwrap();
            assert!(taken < 4 * BUFFER_BYTES, "more than one buffer is held");
        }
        assert!(taken >= 64);
    }
}
