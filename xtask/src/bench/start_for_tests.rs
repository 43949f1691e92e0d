//! Time from the start of etcd and kube-apiserver, as envtest starts them, until `/healthz` answers.

use std::fs;
use std::net::TcpStream;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use super::scratch::kill_at_end;
use super::{Figure, Goal, median};
use crate::api::{Api, Kubeconfig};
use crate::cluster::status::resident;
use crate::kubernetes::apiserver::{PROGRAMS, programs};
use crate::layout::Layout;
use crate::proc;
use crate::run::{captured, command};

/// Skep's figures, and with the folder `against` the comparison. The two take turns.
pub(super) fn figures(
    layout: &Layout,
    dir: &Path,
    against: Option<&Path>,
    rounds: usize,
) -> Result<Vec<Figure>> {
    let own = dir.join("assets");
    captured(command(layout.bin().join("skep-server")).arg("envtest").arg(&own))?;
    let folders: Vec<_> =
        [Ok(own)].into_iter().chain(against.map(|it| programs(it, PROGRAMS))).collect::<Result<_>>()?;
    // Of the types that envtest makes. The certificate is its own CA, and also the administrator's.
    let openssl = |line: &str| captured(command("openssl").current_dir(dir).args(line.split(' ')));
    openssl("genrsa -out sa.key 2048")?;
    openssl(
        "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /O=system:masters/CN=bench -keyout apiserver.key \
         -out apiserver.crt -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE",
    )?;
    let mut results = vec![(Vec::new(), Vec::new()); folders.len()];
    for _ in 0..rounds {
        for (folder, (times, sizes)) in folders.iter().zip(&mut results) {
            let (time, size) = start(folder, dir)?;
            times.push(time.as_secs_f64() * 1000.0);
            sizes.push(size as f64 / f64::from(1 << 20));
        }
    }
    let medians: Vec<_> = results.into_iter().map(|(times, sizes)| (median(times), median(sizes))).collect();
    let (time, size) = medians[0];
    let mut figures = vec![
        Figure::new("test server: until ready, median", time, "ms", Goal::None),
        Figure::new("test server: memory", size, "MiB", Goal::None),
    ];
    figures.extend(medians.get(1).into_iter().flat_map(|(their_time, their_size)| {
        [
            Figure::new("etcd and kube-apiserver: until ready, median", *their_time, "ms", Goal::None),
            Figure::new("etcd and kube-apiserver: memory", *their_size, "MiB", Goal::None),
            Figure::new("test server: sooner by a factor of", their_time / time, "", Goal::None),
        ]
    }));
    Ok(figures)
}

/// The time, and the resident bytes of both programs.
fn start(folder: &Path, dir: &Path) -> Result<(Duration, u64)> {
    let [clients, peers, port] = std::array::from_fn(|_| skep_testing::port::reserve());
    let (certificate, key) = (fs::read(dir.join("apiserver.crt"))?, fs::read(dir.join("apiserver.key"))?);
    let server = format!("https://127.0.0.1:{port}");
    let api = Api::new(&Kubeconfig { server, authority: certificate.clone(), certificate, key })?;
    let _ = fs::remove_dir_all(dir.join("etcd"));
    let (began, log) = (Instant::now(), dir.join("log"));
    let run = |name: &str, line: &str, is_ready: &dyn Fn() -> bool| {
        let process = proc::daemon(command(folder.join(name)).current_dir(dir).args(line.split(' ')), &log)?;
        let end = kill_at_end(process)?;
        while !is_ready() {
            ensure!(
                process.alive() && began.elapsed().as_secs() < 60,
                "{name}: {}",
                proc::last_message(&log)
            );
            std::thread::sleep((began.elapsed() / 50).max(Duration::from_millis(2)));
        }
        Ok((process.pid, end))
    };
    let url = format!("http://127.0.0.1:{clients}");
    let etcd = format!(
        "--data-dir=etcd --listen-client-urls={url} --advertise-client-urls={url} --listen-peer-urls=http://127.0.0.1:{peers} \
         --unsafe-no-fsync=true"
    );
    let etcd = run("etcd", &etcd, &|| TcpStream::connect(("127.0.0.1", clients)).is_ok())?;
    let server = format!(
        "--etcd-servers={url} --cert-dir=. --client-ca-file=apiserver.crt --bind-address=127.0.0.1 --advertise-address=127.0.0.1 \
         --endpoint-reconciler-type=none --secure-port={port} --authorization-mode=RBAC --allow-privileged=true \
         --disable-admission-plugins=ServiceAccount --service-cluster-ip-range=10.0.0.0/24 --service-account-issuer=https://127.0.0.1/ \
         --service-account-key-file=sa.key --service-account-signing-key-file=sa.key"
    );
    let server =
        run("kube-apiserver", &server, &|| api.get("/healthz").is_ok_and(|answer| answer.status == 200))?;
    Ok((began.elapsed(), [etcd.0, server.0].into_iter().filter_map(resident).sum()))
}
