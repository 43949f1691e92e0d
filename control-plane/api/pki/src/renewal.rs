//! Certificate rotation on the server: renews its own certificates at runtime.

use super::{AdminKubeconfig, Identity, Pki, PkiError, RotatedKeys, ServingNames};
use crate::tls::{CurrentCertificate, TlsError};
use jiff::Timestamp;
use parking_lot::Mutex;
use skep_base::clock::{Clocks, JUMP_CHECK};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// Interval between checks. A jump of the clock causes one at once.
const INTERVAL: Duration = Duration::from_secs(3600);
/// Delay after a failed renewal.
const RETRY: Duration = Duration::from_secs(30);
/// From this many days before the CA expires, each check warns.
const CA_WARNING_DAYS: i64 = 180;

/// Why renewing a certificate failed.
#[derive(Debug, thiserror::Error)]
pub enum RenewalError {
    /// Issuing or writing it failed.
    #[error(transparent)]
    Pki(#[from] PkiError),
    /// TLS rejects it.
    #[error(transparent)]
    Tls(#[from] TlsError),
}

/// The CAs that the cluster publishes, in PEM: two of each during a rotation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Authorities {
    /// Of servers and clients.
    pub cluster: String,
    /// Of the front proxy.
    pub front_proxy: String,
}

impl Authorities {
    fn of(pki: &Pki, now: Timestamp) -> Result<Self, PkiError> {
        Ok(Authorities { cluster: pki.ca_pem().to_owned(), front_proxy: pki.front_proxy_ca_pem(now)? })
    }
}

/// The serving certificate, the client certificates for node agents and for aggregated API servers, the administrator's
/// kubeconfig, and, in clusters with several servers, the certificate for connections between them.
pub struct ServerCertificates {
    pki: Mutex<Arc<Pki>>,
    /// Held while certificates are renewed.
    renewing: Mutex<()>,
    names: ServingNames,
    serving: Arc<CurrentCertificate>,
    kubelet_client: Arc<CurrentCertificate>,
    front_proxy_client: Arc<CurrentCertificate>,
    authorities: watch::Sender<Authorities>,
    admin: Admin,
    /// None until somebody subscribes.
    peer: Mutex<Option<watch::Sender<Arc<skep_transport::Identity>>>>,
}

struct Admin {
    file: AdminKubeconfig,
    /// The group that is bound to `cluster-admin`; until it is known, the file keeps its group.
    group: Mutex<Option<String>>,
}

impl Admin {
    fn renew(&self, pki: &Pki, now: Timestamp) -> Result<bool, RenewalError> {
        let group = self.group.lock();
        match group.clone().or_else(|| self.file.group()) {
            Some(name) => Ok(self.file.write(pki, name, now)?),
            None => Ok(false),
        }
    }
}

impl ServerCertificates {
    /// Loads or issues the certificates, and renews the administrator's kubeconfig `admin` if it exists.
    ///
    /// # Errors
    /// If a file cannot be read or written. If only the kubeconfig cannot be replaced, the old one stays.
    pub fn open(
        pki: Arc<Pki>,
        names: ServingNames,
        admin: AdminKubeconfig,
        now: Timestamp,
    ) -> Result<Self, RenewalError> {
        let admin = Admin { file: admin, group: Mutex::default() };
        if let Err(error) = admin.renew(&pki, now) {
            tracing::warn!(
                %error,
                "cannot replace the outdated admin.kubeconfig; retrying: make the data directory writable, or free disk space"
            );
        }
        Ok(ServerCertificates {
            serving: CurrentCertificate::new(&pki.serving(&names, now)?)?,
            kubelet_client: CurrentCertificate::new(&pki.kubelet_client(now)?)?,
            front_proxy_client: CurrentCertificate::new(&pki.front_proxy_client(now)?)?,
            authorities: watch::Sender::new(Authorities::of(&pki, now)?),
            admin,
            peer: Mutex::default(),
            names,
            renewing: Mutex::default(),
            pki: Mutex::new(pki),
        })
    }

    /// The serving certificate.
    pub fn serving(&self) -> Arc<CurrentCertificate> {
        self.serving.clone()
    }

    /// The client certificate for node agents.
    pub fn kubelet_client(&self) -> Arc<CurrentCertificate> {
        self.kubelet_client.clone()
    }

    /// The client certificate for aggregated API servers.
    pub fn front_proxy_client(&self) -> Arc<CurrentCertificate> {
        self.front_proxy_client.clone()
    }

    /// The CAs and keys in use.
    pub fn pki(&self) -> Arc<Pki> {
        self.pki.lock().clone()
    }

    /// The names and addresses in the serving certificate.
    pub fn names(&self) -> &ServingNames {
        &self.names
    }

    /// The CAs, now and after each change.
    pub fn authorities(&self) -> watch::Receiver<Authorities> {
        self.authorities.subscribe()
    }

    /// Writes the administrator's kubeconfig for this group, now and at each renewal.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn set_administrators(&self, group: String, now: Timestamp) -> Result<bool, RenewalError> {
        *self.admin.group.lock() = Some(group);
        let _alone = self.renewing.lock();
        self.admin.renew(&self.pki(), now)
    }

    /// Stores the keys of a later step of a rotation, and replaces the certificates of a CA that does not sign any more. After an error it
    /// can be repeated.
    pub fn adopt(&self, keys: &RotatedKeys, now: Timestamp) -> Result<Arc<Pki>, RenewalError> {
        let pki = Arc::new(self.pki().adopt(keys)?);
        *self.pki.lock() = pki.clone();
        let authorities = Authorities::of(&pki, now)?;
        self.authorities
            .send_if_modified(|known| std::mem::replace(known, authorities.clone()) != authorities);
        self.renew(now).into_iter().try_for_each(|(_, renewed)| renewed.map(drop))?;
        Ok(pki)
    }

    /// The certificate for connections between servers, now and after each renewal. It is created for the first subscriber, so
    /// that a single server has none.
    ///
    /// # Errors
    /// If a file cannot be read or written.
    pub fn peers(&self, now: Timestamp) -> Result<watch::Receiver<Arc<skep_transport::Identity>>, PkiError> {
        let mut peer = self.peer.lock();
        if let Some(sender) = &*peer {
            return Ok(sender.subscribe());
        }
        let (sender, receiver) = watch::channel(Arc::new(self.pki().peer(now)?));
        *peer = Some(sender);
        Ok(receiver)
    }

    /// Renews certificates that are due. Returns for each whether it was renewed.
    pub fn renew(&self, now: Timestamp) -> Vec<(&'static str, Result<bool, RenewalError>)> {
        let _alone = self.renewing.lock();
        let pki = self.pki();
        let replace = |current: &CurrentCertificate, made: Result<Identity, PkiError>| {
            Ok::<_, RenewalError>(current.replace(&made?)?)
        };
        let mut renewed = vec![
            ("serving certificate", replace(&self.serving, pki.serving(&self.names, now))),
            ("client certificate for node agents", replace(&self.kubelet_client, pki.kubelet_client(now))),
            (
                "client certificate for aggregated API servers",
                replace(&self.front_proxy_client, pki.front_proxy_client(now)),
            ),
            ("certificate of admin.kubeconfig", self.admin.renew(&pki, now)),
        ];
        if let Some(sender) = &*self.peer.lock() {
            renewed.push(("certificate for other servers", self.renew_peer(sender, now)));
        }
        renewed
    }

    fn renew_peer(
        &self,
        sender: &watch::Sender<Arc<skep_transport::Identity>>,
        now: Timestamp,
    ) -> Result<bool, RenewalError> {
        let identity = self.pki().peer(now)?;
        Ok(sender.send_if_modified(|current| {
            let differs = **current != identity;
            if differs {
                *current = Arc::new(identity);
            }
            differs
        }))
    }

    /// Renews certificates periodically until it is dropped.
    pub async fn run(self: Arc<Self>) {
        // The first check comes soon, since the clock may have been set during the start.
        let (mut pause, mut clocks) = (JUMP_CHECK, Clocks::now());
        loop {
            let due = tokio::time::Instant::now() + pause;
            while tokio::time::Instant::now() < due && !clocks.has_jumped() {
                tokio::time::sleep(JUMP_CHECK).await;
            }
            clocks = Clocks::now();
            let this = self.clone();
            // Writes files.
            let renewed = tokio::task::spawn_blocking(move || this.renew(Timestamp::now())).await;
            let renewed = renewed.unwrap_or_default();
            pause = if renewed.iter().any(|(_, result)| result.is_err()) { RETRY } else { INTERVAL };
            if let Some(warning) = ca_warning(&self.pki(), Timestamp::now()) {
                tracing::warn!("{warning}");
            }
            for (certificate, result) in renewed {
                match result {
                    Ok(false) => {}
                    Ok(true) => tracing::info!(certificate, "certificate renewed"),
                    Err(error) => tracing::warn!(
                        certificate, %error,
                        "cannot renew a certificate; retrying. Connections fail once it expires: make the data directory \
                         writable, or free disk space"
                    ),
                }
            }
        }
    }
}

/// The warning if the CA that signs expires soon.
fn ca_warning(pki: &Pki, now: Timestamp) -> Option<String> {
    let (_, end) = crate::issue::validity(&pki.ca.pem)?;
    let date = Timestamp::from_second(end).ok()?.strftime("%F");
    (end - now.as_second() < CA_WARNING_DAYS * 86_400).then(|| {
        format!("the cluster's CA expires on {date}, and no client connects after that: replace it with `skep-server rotate ca`")
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::issue::renewal_time;
    use crate::tls;
    use jiff::SignedDuration;
    use rustls_pki_types::{CertificateDer, ServerName};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio_rustls::{TlsAcceptor, TlsConnector};

    fn days(count: i64) -> SignedDuration {
        SignedDuration::from_hours(24 * count)
    }

    #[test]
    fn renewal_is_due_at_two_thirds_of_the_lifetime() {
        assert_eq!(renewal_time(1_000, 1_300), 1_200);
        let day = 86_400;
        assert_eq!(renewal_time(0, 365 * day) / day, 243);
    }

    #[test]
    fn the_end_of_the_ca_is_announced_with_the_remedy() {
        let (dir, now) = (tempfile::tempdir().unwrap(), Timestamp::now());
        let pki = Pki::open_or_create(dir.path(), now).unwrap();
        assert_eq!(ca_warning(&pki, now + days(3000)), None);
        for later in [3640, 3660] {
            assert!(ca_warning(&pki, now + days(later)).unwrap().contains("`skep-server rotate ca`"));
        }
    }

    /// Both ends of connections as the server makes them.
    struct Ends(TlsAcceptor, TlsConnector);

    impl Ends {
        fn new(own: &ServerCertificates) -> Self {
            let authority = &own.pki().ca_pem().to_owned();
            let client = tls::agent_client(own.kubelet_client(), authority).unwrap();
            Ends(tls::server(own.serving(), authority).unwrap().into(), client.into())
        }

        /// The certificates that both sides present on a new connection.
        async fn shown(&self) -> [CertificateDer<'static>; 2] {
            let (near, far) = tokio::io::duplex(1 << 16);
            let name = ServerName::try_from("127.0.0.1").unwrap();
            let (mut client, mut server) =
                tokio::try_join!(self.1.connect(name, near), self.0.accept(far)).unwrap();
            // Session tickets arrive with the first data.
            server.write_all(b"x").await.unwrap();
            client.read_u8().await.unwrap();
            [client.get_ref().1.peer_certificates(), server.get_ref().1.peer_certificates()]
                .map(|chain| chain.unwrap()[0].clone().into_owned())
        }
    }

    #[tokio::test]
    async fn new_connections_use_renewed_certificates_without_a_restart() {
        let (dir, now) = (tempfile::tempdir().unwrap(), Timestamp::now());
        // The server has run for most of a year.
        let start = now - days(250);
        let pki = Arc::new(Pki::open_or_create(&dir.path().join("pki"), start).unwrap());
        let mut names = ServingNames::default();
        names.add("127.0.0.1");
        let admin = dir.path().join("admin.kubeconfig");
        let file = AdminKubeconfig::new(admin.clone(), "https://127.0.0.1:6443");
        let own = ServerCertificates::open(pki, names, file, start).unwrap();
        own.set_administrators("admins".to_owned(), start).unwrap();
        let files = || std::fs::read(&admin).unwrap();
        let ends = Ends::new(&own);
        let (first, kubeconfig) = (ends.shown().await, files());

        let renewed =
            |at| -> Vec<bool> { own.renew(at).into_iter().map(|(_, result)| result.unwrap()).collect() };
        assert_eq!(renewed(start + days(240)), [false; 4]);
        assert_eq!((ends.shown().await, files()), (first.clone(), kubeconfig.clone()));
        assert_eq!(renewed(now), [true; 4]);
        let second = ends.shown().await;
        assert!(first[0] != second[0] && first[1] != second[1] && files() != kubeconfig);
        assert_eq!(renewed(now + days(1)), [false; 4]);
    }

    #[tokio::test]
    async fn failed_renewal_keeps_the_old_certificate() {
        let (dir, now) = (tempfile::tempdir().unwrap(), Timestamp::now());
        let pki = Arc::new(Pki::open_or_create(&dir.path().join("pki"), now).unwrap());
        let mut names = ServingNames::default();
        names.add("127.0.0.1");
        let admin = AdminKubeconfig::new(dir.path().join("admin.kubeconfig"), "https://127.0.0.1:6443");
        let own = ServerCertificates::open(pki, names, admin, now).unwrap();
        own.set_administrators("admins".to_owned(), now).unwrap();
        let ends = Ends::new(&own);
        let before = ends.shown().await;
        std::fs::remove_dir_all(dir.path()).unwrap();
        assert!(own.renew(now + days(300)).iter().all(|(_, result)| result.is_err()));
        assert_eq!(ends.shown().await, before);
    }

    #[test]
    fn a_restart_needs_no_disk_space_for_the_kubeconfig() {
        let (dir, now) = (tempfile::tempdir().unwrap(), Timestamp::now());
        let pki = Arc::new(Pki::open_or_create(&dir.path().join("pki"), now).unwrap());
        let (copy, link) = (tempfile::NamedTempFile::new().unwrap(), dir.path().join("link"));
        let file = link.join(std::os::fd::AsRawFd::as_raw_fd(&copy).to_string());
        let move_to = |target: &std::path::Path| {
            let _ = std::fs::remove_file(&link);
            std::os::unix::fs::symlink(target, &link).unwrap();
        };
        move_to(dir.path());
        let start = |server: &str, now| {
            let admin = AdminKubeconfig::new(file.clone(), server);
            ServerCertificates::open(pki.clone(), ServingNames::default(), admin, now).unwrap()
        };
        let text = || std::fs::read_to_string(&file).unwrap();
        let (former, present) = ("https://192.0.2.1:6443", "https://192.0.2.2:6443");
        start(former, now).set_administrators("admins".to_owned(), now).unwrap();
        let first = text();
        start(former, now);
        assert_eq!(text(), first, "it is current");

        // There the name leads to the copy, and no file can be created.
        std::fs::write(&copy, &first).unwrap();
        move_to("/proc/self/fd".as_ref());
        let own = start(present, now);
        assert_eq!(text(), first);
        move_to(dir.path());
        let renewed = |at| own.renew(at).into_iter().filter(|(_, result)| matches!(result, Ok(true))).count();
        assert_eq!(renewed(now), 1);
        assert!(text().contains(present));
        assert_eq!(renewed(now), 0);

        let second = text();
        start(present, now + days(250));
        assert_ne!(text(), second, "its certificate was due");
    }

    #[test]
    fn certificates_of_an_earlier_release_lose_the_group_that_permits_everything() {
        let (dir, now) = (tempfile::tempdir().unwrap(), Timestamp::now());
        let pki = Arc::new(Pki::open_or_create(dir.path(), now).unwrap());
        let (file, server) = (dir.path().join("admin.kubeconfig"), "https://127.0.0.1:6443");
        let masters = ["system:masters".to_owned()];
        let kubeconfig = crate::kubeconfig(&pki, "kubernetes-admin", &masters, server, now).unwrap();
        std::fs::write(&file, &kubeconfig).unwrap();
        let old = pki.client(crate::KUBELET_CLIENT, &masters, now).unwrap();
        std::fs::write(dir.path().join("apiserver-kubelet-client.crt"), old.cert_pem).unwrap();
        std::fs::write(dir.path().join("apiserver-kubelet-client.key"), old.key_pem).unwrap();

        let admin = AdminKubeconfig::new(file.clone(), server);
        let own = ServerCertificates::open(pki, ServingNames::default(), admin, now).unwrap();
        let user = crate::certificate_user(&own.kubelet_client().current().cert[0]).unwrap();
        assert!(!user.in_group(&masters[0]), "{user:?}");
        assert_eq!(std::fs::read_to_string(&file).unwrap(), kubeconfig, "no other group is bound yet");
        own.set_administrators("admins".to_owned(), now).unwrap();
        assert_eq!(crate::administrator_group(&file).unwrap(), "admins");
    }

    #[test]
    fn the_certificate_between_servers_exists_only_for_subscribers_and_is_renewed() {
        let (dir, now) = (tempfile::tempdir().unwrap(), Timestamp::now());
        let pki = Arc::new(Pki::open_or_create(&dir.path().join("pki"), now).unwrap());
        let admin = AdminKubeconfig::new(dir.path().join("admin.kubeconfig"), "https://127.0.0.1:6443");
        let own = ServerCertificates::open(pki, ServingNames::default(), admin, now).unwrap();
        own.set_administrators("admins".to_owned(), now).unwrap();
        assert_eq!(own.renew(now).len(), 4);
        assert!(!dir.path().join("pki/peer-ca.key").exists());

        let mut identity = own.peers(now).unwrap();
        let first = identity.borrow_and_update().clone();
        assert!(own.renew(now + days(1)).iter().all(|(_, result)| matches!(result, Ok(false))));
        assert!(!identity.has_changed().unwrap());
        assert!(own.renew(now + days(250)).iter().all(|(_, result)| matches!(result, Ok(true))));
        let second = identity.borrow_and_update().clone();
        assert!(first.cert_pem != second.cert_pem && first.ca_pem == second.ca_pem);
        assert_eq!(*own.peers(now + days(250)).unwrap().borrow(), second);
    }
}
