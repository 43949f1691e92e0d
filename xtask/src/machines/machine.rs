//! A machine under emulation or in a container, and the steps that run in it.

use std::fs;
use std::io::{ErrorKind, Read, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};

use super::container;
use super::image::{FILES_DISK, Image, START, run_dir};
use super::network::{Card, Namespace};
use super::system::System;
use crate::at_end::{self, AtEnd};
use crate::layout::Layout;
use crate::proc::{tail, until};
use crate::run::{captured, command};

/// Time to wait for the response to a step after its time limit.
const GRACE: Duration = Duration::from_secs(30);
/// The emulator's socket for commands, in the directory of the run.
const MONITOR: &str = "monitor";
/// The frames of the network card, in the same directory.
const CAPTURE: &str = "capture.pcap";

/// A running machine, which ends when this value is dropped.
pub struct Machine {
    name: String,
    /// The emulator, or the parent of the container's process 1.
    child: Child,
    /// Ends the machine, also after a signal.
    end: Option<AtEnd>,
    /// For steps and their output: the second serial port, or the container's socket.
    port: UnixStream,
    /// Received part of a line whose end is still missing.
    partial_line: Vec<u8>,
    log: fs::File,
    start: Instant,
    dir: PathBuf,
}

impl Machine {
    /// Resumes the saved machine of an image as `name`. Steps find the content of the disk `files` in `/test`.
    ///
    /// # Errors
    /// When the emulator does not start, or the machine does not respond.
    pub fn start(
        layout: &Layout,
        image: &Image,
        name: &str,
        card: Option<&Card>,
        files: &Path,
    ) -> Result<Self> {
        let dir = run_dir(layout, name)?;
        // The emulator's options do not support all characters in paths.
        std::os::unix::fs::symlink(files, dir.join("files"))?;
        fs::File::create(dir.join("kept"))?.set_len(FILES_DISK)?;
        let mut qemu = image.hardware(&dir)?;
        for disk in ["image/disk", "files"] {
            qemu.args(["-drive", &format!("file={disk},format=raw,if=virtio,snapshot=on")]);
        }
        qemu.args(["-drive", "file=kept,format=raw,if=virtio,cache=unsafe"]);
        qemu.args(["-chardev", "stdio,id=steps"]);
        qemu.args(["-monitor", &format!("unix:{MONITOR},server=on,wait=off")]);
        qemu.args(["-incoming", "exec:cat <image/state"]);
        if let Some(card) = card {
            qemu = card.plug_into(qemu);
        }
        let (port, emulator_port) = UnixStream::pair()?;
        qemu.stdin(Stdio::from(OwnedFd::from(emulator_port.try_clone()?)))
            .stdout(Stdio::from(OwnedFd::from(emulator_port)));
        qemu.stderr(fs::File::create(dir.join("emulator"))?);
        let (child, end) = at_end::spawn(&mut qemu)?;
        // Closes this process's copy of the emulator's socket, so that the connection closes when the emulator ends.
        drop(qemu);
        let mut machine = Self::new(name, child, end, port, dir)?;
        machine.await_start()?;
        Ok(machine)
    }

    /// Starts a system as the container `name`, which has neither a power switch nor a reboot. Steps find the content of the folder `files`
    /// in `/test`.
    pub(super) fn in_container(
        layout: &Layout,
        system: &System,
        name: &str,
        network: &Namespace,
        files: &Path,
    ) -> Result<Self> {
        let dir = run_dir(layout, name)?;
        let (port, child, end) = container::start(system, network, files, &dir)?;
        let mut machine = Self::new(name, child, end, port, dir)?;
        machine.await_ready()?;
        Ok(machine)
    }

    fn new(name: &str, child: Child, end: AtEnd, port: UnixStream, dir: PathBuf) -> Result<Self> {
        port.set_read_timeout(Some(Duration::from_millis(200)))?;
        let (name, log) = (name.to_owned(), fs::File::create(dir.join("steps"))?);
        Ok(Self {
            name,
            child,
            end: Some(end),
            port,
            partial_line: Vec::new(),
            log,
            start: Instant::now(),
            dir,
        })
    }

    /// The name that it was started with.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    fn await_ready(&mut self) -> Result<()> {
        let deadline = Instant::now() + START;
        while self.read_line(deadline).context("the machine did not start")? != "@ready" {}
        Ok(())
    }

    fn await_start(&mut self) -> Result<()> {
        self.await_ready()?;
        self.run("mount", &[], Duration::from_secs(120)).map(drop)
    }

    /// Runs a step and returns its output.
    ///
    /// # Errors
    /// When it fails, does not end in time, or the machine ends; with the last lines of its output.
    pub fn run(&mut self, step: &str, arguments: &[&str], limit: Duration) -> Result<String> {
        self.run_with_notes(step, arguments, limit, |_| {})
    }

    /// Like [`Machine::run`], and calls `note` at once with each line that the step prints as `@note TEXT`.
    pub(super) fn run_with_notes(
        &mut self,
        step: &str,
        arguments: &[&str],
        limit: Duration,
        note: impl Fn(&str),
    ) -> Result<String> {
        let mut request = format!("{} {step}", limit.as_secs());
        for argument in arguments {
            request += " ";
            request += argument;
        }
        writeln!(self.log, "{:6.1} --- {request}", self.start.elapsed().as_secs_f64())?;
        self.port.write_all(format!("{request}\n").as_bytes())?;
        let deadline = Instant::now() + limit + GRACE;
        let mut output = Vec::new();
        loop {
            let line = self.read_line(deadline).with_context(|| format!("no response to the step {step}"))?;
            match line.strip_prefix("@done ") {
                Some("0") => return Ok(output.join("\n")),
                Some(status) => {
                    let last = output[output.len().saturating_sub(25)..].join("\n");
                    match status {
                        "124" | "137" => bail!("{step} did not finish within {} s:\n{last}", limit.as_secs()),
                        _ => bail!("{step} failed:\n{last}"),
                    }
                }
                // A machine repeats that it is ready until the first request arrives.
                None if line.is_empty() || line == "@ready" => {}
                None => match line.strip_prefix("@note ") {
                    Some(text) => note(text),
                    None => output.push(line),
                },
            }
        }
    }

    /// Reboots the machine with its disk as it is, and waits until everything has started.
    ///
    /// # Errors
    /// When it does not stop or start in time.
    pub fn reboot(&mut self) -> Result<()> {
        writeln!(self.log, "{:6.1} --- reboot", self.start.elapsed().as_secs_f64())?;
        self.port.write_all(b"60 reboot\n")?;
        self.await_start()
    }

    /// Switches the machine off like a power failure: what it has not written to its disk is lost.
    ///
    /// # Errors
    /// When the emulator does not respond.
    pub fn power_off(&mut self) -> Result<()> {
        writeln!(self.log, "{:6.1} --- power off", self.start.elapsed().as_secs_f64())?;
        // It is reset at once, and stays paused until it is switched on.
        self.command("stop\nsystem_reset", "paused")
    }

    /// Switches the machine on after [`Machine::power_off`], and waits until everything has started.
    ///
    /// # Errors
    /// When the emulator does not respond, or the machine does not start in time.
    pub fn power_on(&mut self) -> Result<()> {
        writeln!(self.log, "{:6.1} --- power on", self.start.elapsed().as_secs_f64())?;
        self.command("cont", "running")?;
        self.await_start()
    }

    /// Begins to record the frames that its network card sends and receives.
    ///
    /// # Errors
    /// When the emulator does not respond.
    pub fn begin_capture(&self) -> Result<()> {
        let _ = fs::remove_file(self.dir.join(CAPTURE));
        self.command(&format!("object_add filter-dump,id=capture,netdev=network,file={CAPTURE}"), "running")
    }

    /// Ends the recording, and returns it.
    ///
    /// # Errors
    /// When the emulator does not respond, or has recorded nothing.
    pub fn end_capture(&self) -> Result<Vec<u8>> {
        self.command("object_del capture", "running")?;
        fs::read(self.dir.join(CAPTURE)).context("the emulator's capture")
    }

    /// Sends commands to the emulator, and waits until the machine is in a state.
    fn command(&self, commands: &str, state: &str) -> Result<()> {
        // The paths of sockets are limited to 107 bytes.
        let dir = fs::File::open(&self.dir)?;
        let path = format!("/proc/self/fd/{}/{MONITOR}", dir.as_raw_fd());
        let mut monitor = UnixStream::connect(path).context("the emulator's monitor")?;
        monitor.set_read_timeout(Some(GRACE))?;
        write!(monitor, "{commands}\ninfo status\n")?;
        let (expected, mut output) = (format!("VM status: {state}"), String::new());
        let mut bytes = [0; 4096];
        while !output.contains(&expected) {
            match monitor.read(&mut bytes).context("the emulator's monitor")? {
                0 => bail!("the emulator closed its monitor:\n{output}"),
                length => output.push_str(&String::from_utf8_lossy(&bytes[..length])),
            }
        }
        Ok(())
    }

    /// The next line from the port.
    fn read_line(&mut self, deadline: Instant) -> Result<String> {
        loop {
            if let Some(length) = self.partial_line.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = self.partial_line.drain(..=length).collect();
                let line = String::from_utf8_lossy(&line).trim_end().to_owned();
                writeln!(self.log, "{:6.1} {line}", self.start.elapsed().as_secs_f64())?;
                return Ok(line);
            }
            let mut bytes = [0; 4096];
            match self.port.read(&mut bytes) {
                Ok(0) => {
                    let logs = ["console", "emulator"].map(|log| tail(&self.dir.join(log), 12)).join("\n");
                    bail!("the machine has ended:\n{logs}");
                }
                Ok(length) => self.partial_line.extend_from_slice(&bytes[..length]),
                Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {
                    if Instant::now() > deadline {
                        let console = tail(&self.dir.join("console"), 12);
                        bail!(
                            "the machine sent nothing within the time limit; the console ends with:\n{console}"
                        );
                    }
                }
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error).context("the machine's port"),
            }
        }
    }

    /// Copies the machine's logs, and the files that steps have written to `/kept`, into a directory.
    pub(super) fn fetch_logs(&mut self, to: &Path) -> Result<()> {
        self.run("logs", &[], Duration::from_secs(180))?;
        captured(command("tar").arg("-xf").arg(self.dir.join("kept")).arg("-C").arg(to)).map(drop)
    }

    /// Fetches the machine's logs; returns the directory with them and the console's output.
    pub fn logs(&mut self) -> &Path {
        if let Err(error) = self.fetch_logs(&self.dir.clone()) {
            eprintln!("the machine's logs could not be fetched: {error:#}");
        }
        &self.dir
    }

    /// Ends the machine and removes its disks and logs.
    ///
    /// # Errors
    /// I/O errors.
    pub fn discard(self) -> Result<()> {
        let dir = self.dir.clone();
        drop(self);
        Ok(fs::remove_dir_all(dir)?)
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        drop(self.end.take());
        let _ = until(GRACE, || !matches!(self.child.try_wait(), Ok(None)));
        // Large, and useless without the machine.
        let _ = fs::remove_file(self.dir.join("kept"));
    }
}
