//! systemd-logind announces shutdowns of the machine, and delays them while a program holds an inhibitor lock.
//! Source: the documentation of `org.freedesktop.login1`; kubelet `nodeshutdown/systemd/inhibit_linux.go`.

use super::{BUS, ManagerProxy, TIMEOUT, failure, open_bus};
use futures::{Stream, StreamExt as _};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;
use zbus::proxy::CacheProperties;

const CONFIG: &str = "/etc/systemd/logind.conf.d/zz-skep.conf";
/// Signal that makes logind read its configuration again.
const SIGHUP: i32 = 1;

#[zbus::proxy(
    interface = "org.freedesktop.login1.Manager",
    default_service = "org.freedesktop.login1",
    default_path = "/org/freedesktop/login1"
)]
trait Login {
    fn inhibit(&self, what: &str, who: &str, why: &str, mode: &str) -> zbus::Result<DelayLock>;
    #[zbus(property, name = "InhibitDelayMaxUSec")]
    fn inhibit_delay_max_usec(&self) -> zbus::Result<u64>;
    #[zbus(signal)]
    fn prepare_for_shutdown(&self, begins: bool) -> zbus::Result<()>;
}

/// A lock that delays shutdowns until it is dropped, or the agent ends for any reason.
pub(crate) type DelayLock = zbus::OwnedFd;

/// A connection to systemd-logind.
pub(crate) struct Logind {
    login: LoginProxy<'static>,
    /// File that raises the maximum delay. The last name wins, and Ubuntu has `unattended-upgrades-logind-maxdelay.conf`.
    config: PathBuf,
}

impl Logind {
    /// Connects to that of this machine.
    pub(crate) async fn find() -> io::Result<Self> {
        if !Path::new("/run/systemd/seats").is_dir() {
            return Err(io::Error::other("it is not running"));
        }
        Self::at(Path::new(BUS), CONFIG.into()).await
    }

    async fn at(bus: &Path, config: PathBuf) -> io::Result<Self> {
        let connection = tokio::time::timeout(TIMEOUT, open_bus(bus)).await?.map_err(failure)?;
        let login = LoginProxy::builder(&connection).cache_properties(CacheProperties::No).build().await;
        Ok(Self { login: login.map_err(failure)?, config })
    }

    /// The longest time for which it delays a shutdown.
    pub(crate) async fn longest_delay(&self) -> io::Result<Duration> {
        self.login.inhibit_delay_max_usec().await.map(Duration::from_micros).map_err(failure)
    }

    /// Asks that a shutdown can be delayed for so long, which another file may overrule; as the kubelet does, by a configuration file if necessary.
    pub(crate) async fn allow_delay(&self, seconds: u64) -> io::Result<()> {
        let wanted = Duration::from_secs(seconds);
        if self.longest_delay().await? >= wanted {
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
        let manager = ManagerProxy::new(self.login.inner().connection()).await.map_err(failure)?;
        manager.kill_unit("systemd-logind.service", "all", SIGHUP).await.map_err(failure)?;
        // It reads its configuration soon after the signal.
        for _ in 0..10 {
            if self.longest_delay().await? >= wanted {
                break;
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        Ok(())
    }

    /// `true` when a shutdown begins, and `false` when it was cancelled. Signals of other programs than logind do not count. The stream
    /// ends when the connection is lost.
    pub(crate) async fn announcements(&self) -> io::Result<impl Stream<Item = bool> + Unpin + use<>> {
        let signals = self.login.receive_prepare_for_shutdown().await.map_err(failure)?;
        Ok(signals.filter_map(|signal| std::future::ready(signal.args().ok().map(|args| args.begins))))
    }

    pub(crate) async fn lock(&self) -> io::Result<DelayLock> {
        self.login.inhibit("shutdown", "skep-agent", "Pods need time to end", "delay").await.map_err(failure)
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::accept;
    use super::*;
    use tokio::net::UnixListener;
    use zbus::{Connection, Message, Variant};

    /// The name of logind on the bus.
    const OWNER: &str = ":1.2";

    /// A fake bus with systemd-logind, which reads its configuration at a signal. After it has given out a lock, another program announces a
    /// shutdown. Then logind announces one and its cancellation, and the bus ends.
    async fn serve(listener: UnixListener, config: PathBuf) {
        let (mut calls, mut delay) = (accept(&listener).await, 5_000_000_u64);
        let bus = Connection::from(&calls);
        while let Some(Ok(call)) = calls.next().await {
            let call = call.header();
            let sent = match call.member().unwrap().as_str() {
                "Hello" => bus.reply(&call, &":1.7").await,
                "GetNameOwner" => bus.reply(&call, &OWNER).await,
                "Get" => bus.reply(&call, &Variant::from(delay)).await,
                "KillUnit" => {
                    let files = std::fs::read_dir(config.parent().unwrap()).unwrap();
                    let last = files.map(|file| file.unwrap().path()).max().unwrap();
                    let text = std::fs::read_to_string(last).unwrap();
                    delay = 1_000_000 * text.trim().rsplit_once('=').unwrap().1.parse::<u64>().unwrap();
                    bus.reply(&call, &()).await
                }
                "Inhibit" => {
                    bus.reply(&call, &zbus::Fd::from(&listener)).await.unwrap();
                    break;
                }
                _ => bus.reply(&call, &()).await,
            };
            sent.unwrap();
        }
        for (sender, begins) in [(":1.9", true), (OWNER, true), (OWNER, false)] {
            let signal = Message::signal(
                "/org/freedesktop/login1",
                "org.freedesktop.login1.Manager",
                "PrepareForShutdown",
            );
            bus.send(&signal.sender(sender).build(&begins).unwrap()).await.unwrap();
        }
        bus.flush().await.unwrap();
        bus.close().await.unwrap();
    }

    #[tokio::test]
    async fn shutdowns_wait_long_enough_and_are_announced() {
        let dir = tempfile::tempdir().unwrap();
        let (bus, config) = (dir.path().join("bus"), dir.path().join(&CONFIG[1..]));
        let other = |name: &str, seconds: u32| {
            let file = config.with_file_name(name);
            std::fs::create_dir_all(file.parent().unwrap()).unwrap();
            std::fs::write(file, format!("[Login]\nInhibitDelayMaxSec={seconds}\n")).unwrap();
        };
        other("unattended-upgrades-logind-maxdelay.conf", 30);
        let server = tokio::spawn(serve(UnixListener::bind(&bus).unwrap(), config.clone()));
        let logind = Logind::at(&bus, config.clone()).await.unwrap();
        logind.allow_delay(5).await.unwrap();
        assert!(!config.exists(), "logind waits as long by default");
        logind.allow_delay(60).await.unwrap();
        assert_eq!(logind.longest_delay().await.unwrap(), Duration::from_secs(60));
        other("zzz.conf", 70);
        logind.allow_delay(90).await.unwrap();
        assert_eq!(logind.longest_delay().await.unwrap(), Duration::from_secs(70));
        let announcements = logind.announcements().await.unwrap();
        logind.lock().await.unwrap();
        assert_eq!(announcements.collect::<Vec<_>>().await, [true, false]);
        server.await.unwrap();
    }
}
