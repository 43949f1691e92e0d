//! systemd-logind announces shutdowns of the machine, and delays them while a program holds an inhibitor lock.
//! Source: the documentation of `org.freedesktop.login1`; kubelet `nodeshutdown/systemd/inhibit_linux.go`.

use super::message::{Method, Writer};
use super::{Connection, bus, invalid_response, manager};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use tokio::sync::mpsc;

const SERVICE: &str = "org.freedesktop.login1";
const OBJECT: &str = "/org/freedesktop/login1";
const INTERFACE: &str = "org.freedesktop.login1.Manager";
const ANNOUNCEMENT: &str = "PrepareForShutdown";
const RULE: &str = "type='signal',interface='org.freedesktop.login1.Manager',member='PrepareForShutdown'";
const CONFIG: &str = "/etc/systemd/logind.conf.d/zz-skep.conf";
/// Reads a property.
const GET: Method = Method {
    service: SERVICE,
    path: OBJECT,
    interface: "org.freedesktop.DBus.Properties",
    name: "Get",
    signature: "ss",
};
/// Signal that makes logind read its configuration again.
const SIGHUP: u32 = 1;

/// Client of systemd-logind.
#[derive(Debug, Clone)]
pub struct Logind {
    bus: PathBuf,
    /// File that raises the maximum delay. The last name wins, and Ubuntu has `unattended-upgrades-logind-maxdelay.conf`.
    config: PathBuf,
}

impl Logind {
    /// That of this machine, if it runs.
    pub fn find() -> Option<Self> {
        let runs = Path::new("/run/systemd/seats").is_dir();
        runs.then(|| Self { bus: "/run/dbus/system_bus_socket".into(), config: CONFIG.into() })
    }

    fn connect(&self) -> io::Result<Connection> {
        let mut connection = Connection::open(&self.bus)?;
        connection.ask(&bus("Hello", ""), Writer::default())?;
        Ok(connection)
    }

    /// The longest time for which it delays a shutdown.
    pub(crate) fn longest_delay(&self) -> io::Result<Duration> {
        let mut body = Writer::default();
        body.text(INTERFACE);
        body.text("InhibitDelayMaxUSec");
        let (answer, _) = self.connect()?.ask(&GET, body)?;
        answer.numbers.first().copied().map(Duration::from_micros).ok_or_else(invalid_response)
    }

    /// Asks that a shutdown can be delayed for so long, which another file may overrule; as the kubelet does, by a configuration file if necessary.
    pub(crate) fn allow_delay(&self, seconds: u64) -> io::Result<()> {
        let wanted = Duration::from_secs(seconds);
        if self.longest_delay()? >= wanted {
            return Ok(());
        }
        if let Some(dir) = self.config.parent() {
            std::fs::create_dir_all(dir)?;
        }
        let text = format!(
            "# Time for pods to end: shutdown-grace-period of skep-agent.\n[Login]\nInhibitDelayMaxSec={seconds}\n"
        );
        std::fs::write(&self.config, text)?;
        // The name of earlier versions.
        let _ = std::fs::remove_file(self.config.with_file_name("99-skep.conf"));
        let mut body = Writer::default();
        body.text("systemd-logind.service");
        body.text("all");
        body.number(SIGHUP);
        self.connect()?.ask(&manager("KillUnit", "ssi"), body)?;
        // It reads its configuration soon after the signal.
        for _ in 0..10 {
            if self.longest_delay()? >= wanted {
                break;
            }
            std::thread::sleep(Duration::from_millis(200));
        }
        Ok(())
    }

    /// Sends `true` when a shutdown begins, and `false` when it was cancelled. The channel closes when the connection is lost.
    pub(crate) fn announcements(&self) -> io::Result<mpsc::UnboundedReceiver<bool>> {
        let mut connection = self.connect()?;
        let mut rule = Writer::default();
        rule.text(RULE);
        connection.ask(&bus("AddMatch", "s"), rule)?;
        connection.stream.get_ref().set_read_timeout(None)?;
        let (tx, rx) = mpsc::unbounded_channel();
        std::thread::Builder::new().name("logind".to_owned()).spawn(move || {
            while let Ok(message) = connection.receive() {
                let begins = message.numbers.first().is_some_and(|flag| *flag != 0);
                if message.signal.as_deref() == Some(ANNOUNCEMENT) && tx.send(begins).is_err() {
                    return;
                }
            }
        })?;
        Ok(rx)
    }
}

/// A lock that delays shutdowns until it is dropped, or the agent ends for any reason.
///
/// systemd-inhibit holds it while its command runs, and that ends with its input.
pub(crate) struct DelayLock(Child);

impl DelayLock {
    pub(crate) fn take() -> io::Result<Self> {
        let mut command = Command::new("systemd-inhibit");
        command.args([
            "--what=shutdown",
            "--mode=delay",
            "--who=skep-agent",
            "--why=Pods need time to end",
            "cat",
        ]);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
        let child = command.spawn().map_err(|error| {
            io::Error::new(error.kind(), format!("cannot start systemd-inhibit: {error}"))
        })?;
        let mut lock = Self(child);
        // The command starts when the lock is held.
        lock.echo().map_err(|error| {
            io::Error::new(
                error.kind(),
                format!("systemd-inhibit got no lock: {error}; `systemd-inhibit --list` must work"),
            )
        })?;
        Ok(lock)
    }

    fn echo(&mut self) -> io::Result<()> {
        let (input, output) = (self.0.stdin.as_mut(), self.0.stdout.as_mut());
        let (Some(input), Some(output)) = (input, output) else { return Err(invalid_response()) };
        input.write_all(b"\n")?;
        output.read_exact(&mut [0])
    }
}

impl Drop for DelayLock {
    fn drop(&mut self) {
        drop(self.0.stdin.take());
        let _ = self.0.wait();
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{accept, message};
    use super::*;
    use std::os::unix::net::UnixListener;

    /// A fake systemd-logind, which reads its configuration at a signal. It announces a shutdown and its cancellation, and ends.
    fn serve(listener: &UnixListener, config: &Path) {
        let mut delay = "5000000".to_owned();
        loop {
            let (mut client, mut serial) = (accept(listener), 0);
            while let Ok(call) = client.receive() {
                serial += 1;
                let reply = |signature: &str, texts: &[&str]| message(2, &[], Some(serial), signature, texts);
                let announce = |begins: &str| message(4, &[(3, "s", ANNOUNCEMENT)], None, "b", &[begins]);
                let (bytes, ends) = match call.texts.last().map(String::as_str) {
                    None => (reply("s", &[":1.7"]), false),
                    Some("InhibitDelayMaxUSec") => (reply("v", &[delay.as_str()]), false),
                    Some("all") => {
                        let files = std::fs::read_dir(config.parent().unwrap()).unwrap();
                        let last = files.map(|file| file.unwrap().path()).max().unwrap();
                        let text = std::fs::read_to_string(last).unwrap();
                        let (_, seconds) = text.trim().rsplit_once('=').unwrap();
                        delay = format!("{seconds}000000");
                        (reply("", &[]), false)
                    }
                    Some(_) => ([reply("", &[]), announce("1"), announce("0")].concat(), true),
                };
                client.stream.get_mut().write_all(&bytes).unwrap();
                if ends {
                    return;
                }
            }
        }
    }

    #[test]
    fn shutdowns_wait_long_enough_and_are_announced() {
        let dir = tempfile::tempdir().unwrap();
        let logind = Logind { bus: dir.path().join("bus"), config: dir.path().join(&CONFIG[1..]) };
        let other = |name: &str, seconds: u32| {
            let file = logind.config.with_file_name(name);
            std::fs::create_dir_all(file.parent().unwrap()).unwrap();
            std::fs::write(file, format!("[Login]\nInhibitDelayMaxSec={seconds}\n")).unwrap();
        };
        other("unattended-upgrades-logind-maxdelay.conf", 30);
        let (listener, config) = (UnixListener::bind(&logind.bus).unwrap(), logind.config.clone());
        let server = std::thread::spawn(move || serve(&listener, &config));
        logind.allow_delay(5).unwrap();
        assert!(!logind.config.exists(), "logind waits as long by default");
        logind.allow_delay(60).unwrap();
        assert_eq!(logind.longest_delay().unwrap(), Duration::from_secs(60));
        other("zzz.conf", 70);
        logind.allow_delay(90).unwrap();
        assert_eq!(logind.longest_delay().unwrap(), Duration::from_secs(70));
        let mut announcements = logind.announcements().unwrap();
        let mut next = || announcements.blocking_recv();
        assert_eq!([next(), next(), next()], [Some(true), Some(false), None]);
        server.join().unwrap();
    }
}
