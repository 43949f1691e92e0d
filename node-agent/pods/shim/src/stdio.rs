//! Copies between the standard streams of a process and the named pipes of containerd.
//!
//! The process gets pipes of its own. It can open them again as `/dev/stdout`, and does not notice a restart of containerd.

use crate::error::{Context as _, Error, Result};
use crate::reaper::{Child, Exit};
use crate::sys;
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use parking_lot::Mutex;
use std::fs;
use std::io::{self, ErrorKind};
use std::os::fd::{AsFd as _, OwnedFd};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::io::{AsyncWriteExt as _, Interest};
use tokio::net::UnixListener;
use tokio::net::unix::pipe::{OpenOptions, Receiver, Sender};
use tokio::sync::{SetOnce, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// How long containerd may take to open a pipe, and the runtime to send a terminal.
const OPEN_LIMIT: Duration = Duration::from_secs(30);
/// How long the removal of a process waits for the rest of its output. Its children may keep the pipes open.
const DRAIN_LIMIT: Duration = Duration::from_secs(2);
/// The capacity of a pipe.
const CHUNK: usize = 64 << 10;

/// The paths of containerd's pipes. That of an unused stream is empty.
#[derive(Debug, Clone, Default)]
pub(crate) struct Paths {
    pub(crate) input: String,
    pub(crate) output: String,
    pub(crate) errors: String,
    pub(crate) is_terminal: bool,
}

/// What the OCI runtime gets for a new process.
pub(crate) enum Ends {
    /// An unused stream has no pipe.
    Pipes([Option<OwnedFd>; 3]),
    /// The socket to which it sends the other side of the process's terminal.
    Terminal(PathBuf),
}

/// The streams of a process. Copying ends when this is dropped.
#[derive(Debug, Default)]
pub(crate) struct Streams {
    inputs: JoinSet<()>,
    outputs: Mutex<JoinSet<()>>,
    /// Keeps the input open while containerd restarts.
    writer: Mutex<Option<Sender>>,
    terminal: Weak<Receiver>,
    /// Each output that is still open has a receiver.
    open_outputs: watch::Sender<()>,
}

impl Streams {
    /// Connects a process that `launch` starts. `socket` is the path of the shim's socket, and `is_logged` says whether containerd
    /// reads the output again after a restart.
    pub(crate) async fn connect(
        paths: &Paths,
        socket: &str,
        is_logged: bool,
        launch: impl AsyncFnOnce(Ends) -> Result<Child>,
    ) -> Result<(Child, Self)> {
        let mut streams = Streams::default();
        let input = streams.open_input(&paths.input)?;
        let output = Output::open(&paths.output, is_logged).await?;
        if paths.is_terminal {
            let console = Console::listen(socket)?;
            let launched = launch(Ends::Terminal(console.path.clone())).await?;
            let terminal = timeout(OPEN_LIMIT, console.receive()).await.cannot("receive the terminal")?;
            let attached = terminal.and_then(|end| streams.attach(end, input, output, launched.exit.clone()));
            attached.cannot("connect the terminal")?;
            return Ok((launched, streams));
        }
        let errors = Output::open(&paths.errors, is_logged).await?;
        let ends = streams.pipes(input, output, errors).cannot("create pipes")?;
        Ok((launch(Ends::Pipes(ends)).await?, streams))
    }

    fn open_input(&mut self, path: &str) -> Result<Option<Receiver>> {
        if path.is_empty() {
            return Ok(None);
        }
        let reader = OpenOptions::new().open_receiver(path).cannot(format_args!("open {path}"))?;
        *self.writer.get_mut() =
            Some(OpenOptions::new().open_sender(path).cannot(format_args!("open {path}"))?);
        Ok(Some(reader))
    }

    fn pipes(
        &mut self,
        input: Option<Receiver>,
        output: Option<Output>,
        errors: Option<Output>,
    ) -> io::Result<[Option<OwnedFd>; 3]> {
        let mut ends = [None, None, None];
        if let Some(input) = input {
            let (theirs, ours) = io::pipe()?;
            let mut ours = Sender::from_owned_fd(ours.into())?;
            self.inputs.spawn(async move { _ = copy(&input, &mut ours).await });
            ends[0] = Some(theirs.into());
        }
        for (end, output) in ends[1..].iter_mut().zip([output, errors]) {
            let Some(output) = output else { continue };
            let (ours, theirs) = io::pipe()?;
            self.spawn_output(output.fill(Receiver::from_owned_fd(ours.into())?));
            *end = Some(theirs.into());
        }
        Ok(ends)
    }

    /// The end of the input hangs the terminal up, which ends the shell of a client that has gone. So does the end of the process,
    /// whose children may keep the terminal open.
    fn attach(
        &mut self,
        terminal: OwnedFd,
        input: Option<Receiver>,
        output: Option<Output>,
        exit: Arc<SetOnce<Exit>>,
    ) -> io::Result<()> {
        fcntl(&terminal, FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
        let mut writer = Sender::from_owned_fd_unchecked(terminal.try_clone()?)?;
        let reader = Arc::new(Receiver::from_owned_fd_unchecked(terminal)?);
        self.terminal = Arc::downgrade(&reader);
        let typing = async move {
            let has_ended =
                if let Some(input) = &input { copy(input, &mut writer).await.is_ok() } else { false };
            if !has_ended {
                std::future::pending().await
            }
        };
        self.spawn_output(async move {
            let Some(mut output) = output else { return typing.await };
            tokio::select! {
                () = typing => {}
                // A terminal reports its end as an error.
                _ = show(&reader, &mut output.writer, &exit) => {}
            }
            drop(reader);
            output.close().await;
        });
        Ok(())
    }

    fn spawn_output(&mut self, copy: impl Future<Output = ()> + Send + 'static) {
        let open = self.open_outputs.subscribe();
        self.outputs.get_mut().spawn(async move {
            copy.await;
            drop(open);
        });
    }

    /// Waits until the output has ended, and containerd has read all of it.
    pub(crate) async fn delivered(&self) {
        self.open_outputs.closed().await;
    }

    /// Lets the process read the end of its input, once containerd has closed the pipe, too.
    pub(crate) fn close_input(&self) {
        self.writer.lock().take();
    }

    pub(crate) fn resize(&self, columns: u32, rows: u32) -> Result {
        let Some(terminal) = self.terminal.upgrade() else { return Ok(()) };
        let [columns, rows] = [columns, rows].map(|count| count.try_into().unwrap_or(u16::MAX));
        sys::resize(terminal.as_fd(), columns, rows).cannot("resize the terminal")
    }

    /// Passes on the rest of the output, and closes the pipes.
    pub(crate) async fn drain(&self) {
        let outputs = std::mem::take(&mut *self.outputs.lock());
        let _ = timeout(DRAIN_LIMIT, outputs.join_all()).await;
    }
}

/// A pipe that containerd reads.
struct Output {
    writer: Sender,
    /// Without any reader, writes would fail and the content would be lost.
    _reader: Receiver,
    is_logged: bool,
}

impl Output {
    /// Waits for containerd, which opens its end in the background and would otherwise miss a short process.
    async fn open(path: &str, is_logged: bool) -> Result<Option<Self>> {
        if path.is_empty() {
            return Ok(None);
        }
        if !path.starts_with('/') {
            return Err(Error::Unsupported(
                "this shim writes only to named pipes: use the runtime handler runc",
            ));
        }
        let open = async {
            loop {
                match OpenOptions::new().open_sender(path) {
                    Err(error) if error.raw_os_error() == Some(nix::libc::ENXIO) => {}
                    writer => return io::Result::Ok((writer?, OpenOptions::new().open_receiver(path)?)),
                }
                sleep(Duration::from_millis(1)).await;
            }
        };
        let opened = timeout(OPEN_LIMIT, open).await.map_err(io::Error::from).flatten();
        let (writer, _reader) = opened.cannot(format_args!("open {path}"))?;
        Ok(Some(Output { writer, _reader, is_logged }))
    }

    async fn fill(mut self, from: Receiver) {
        let _ = copy(&from, &mut self.writer).await;
        self.close().await;
    }

    async fn close(self) {
        // A containerd that is restarting can open the pipe only while it has a writer. The kernel does not report an empty pipe.
        let mut pause = Duration::from_millis(1);
        while self.is_logged && sys::has_unread(self.writer.as_fd()) {
            sleep(pause).await;
            pause = (pause * 2).min(Duration::from_millis(100));
        }
    }
}

/// Copies until the end. A silent stream has no buffer.
async fn copy(from: &Receiver, to: &mut Sender) -> io::Result<()> {
    loop {
        from.readable().await?;
        let mut chunk = Vec::with_capacity(CHUNK);
        match from.try_read_buf(&mut chunk) {
            Ok(0) => return Ok(()),
            Ok(_) => to.write_all(&chunk).await?,
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            Err(error) => return Err(error),
        }
    }
}

/// Copies the output of a terminal until its process has ended, and then what the terminal still holds.
async fn show(terminal: &Receiver, to: &mut Sender, exit: &SetOnce<Exit>) -> io::Result<()> {
    /// More than a terminal holds.
    const LAST_CHUNKS: usize = 64;
    let mut chunk = vec![0; 4096];
    while !exit.initialized() {
        tokio::select! {
            ready = terminal.readable() => ready?,
            _ = exit.wait() => break,
        }
        match terminal.try_read(&mut chunk) {
            Ok(0) => return Ok(()),
            Ok(count) => to.write_all(&chunk[..count]).await?,
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            Err(error) => return Err(error),
        }
    }
    for _ in 0..LAST_CHUNKS {
        // The terminal may not have reported these bytes yet.
        let count = nix::unistd::read(terminal, &mut chunk)?;
        to.write_all(&chunk[..count]).await?;
    }
    Ok(())
}

/// The socket through which the runtime sends one terminal.
struct Console {
    path: PathBuf,
    listener: UnixListener,
}

impl Console {
    /// Listens beside the shim's socket, since the path of a bundle is too long for one.
    fn listen(socket: &str) -> Result<Self> {
        static COUNT: AtomicU64 = AtomicU64::new(0);
        let path = PathBuf::from(format!("{socket}.{}", COUNT.fetch_add(1, Ordering::Relaxed)));
        let listener = UnixListener::bind(&path).cannot(format_args!("listen at {}", path.display()))?;
        Ok(Console { path, listener })
    }

    async fn receive(&self) -> io::Result<OwnedFd> {
        let (peer, _) = self.listener.accept().await?;
        peer.async_io(Interest::READABLE, || sys::receive_file(peer.as_fd())).await
    }
}

impl Drop for Console {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.path);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nix::sys::stat::Mode;
    use std::process::Command;

    #[tokio::test]
    async fn output_of_a_process_that_ends_while_containerd_is_down_is_kept() {
        let dir = tempfile::tempdir().unwrap();
        let pipe = dir.path().join("stdout");
        nix::unistd::mkfifo(&pipe, Mode::S_IRWXU).unwrap();
        let containerd = OpenOptions::new().open_receiver(&pipe).unwrap();
        let paths = Paths { output: pipe.display().to_string(), ..Paths::default() };
        let launch = async |ends| {
            let Ends::Pipes([_, Some(output), _]) = ends else { panic!("the output has no pipe") };
            drop(containerd);
            Command::new("echo").arg("last words").stdout(output).status().cannot("run echo")?;
            Ok(Child { pid: 0, exit: Arc::default() })
        };
        let (_, streams) = Streams::connect(&paths, "", true, launch).await.unwrap();
        assert!(timeout(Duration::from_millis(50), streams.delivered()).await.is_err());
        let restarted = tokio::task::spawn_blocking(|| fs::read_to_string(pipe));
        assert_eq!(restarted.await.unwrap().unwrap(), "last words\n");
        streams.delivered().await;
    }

    #[tokio::test]
    async fn the_end_of_the_input_hangs_a_terminal_up() {
        let dir = tempfile::tempdir().unwrap();
        let [input, output] = ["stdin", "stdout"].map(|name| dir.path().join(name).display().to_string());
        [&input, &output].into_iter().for_each(|pipe| nix::unistd::mkfifo(&**pipe, Mode::S_IRWXU).unwrap());
        let _containerd = OpenOptions::new().open_receiver(&output).unwrap();
        let mut streams = Streams::default();
        let (input, output) =
            (streams.open_input(&input).unwrap(), Output::open(&output, false).await.unwrap());
        // As with a terminal, one side ends when all descriptors of the other are closed.
        let (terminal, mut shell) = tokio::net::UnixStream::pair().unwrap();
        streams.attach(terminal.into_std().unwrap().into(), input, output, Arc::default()).unwrap();
        let mut client = streams.writer.lock().take().unwrap();
        client.write_all(b"ls").await.unwrap();
        drop(client);
        let mut typed = String::new();
        tokio::io::AsyncReadExt::read_to_string(&mut shell, &mut typed).await.unwrap();
        assert_eq!(typed, "ls");
    }
}
