//! What goes wrong: machines lose power, networks divide, disks are slow, lose their data, and are replaced.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use skep_testing::Random;
use tokio::time::{Instant, sleep, timeout};

use super::{
    machines::{Cluster, PATIENCE},
    plan::Conditions,
    world::Ranges,
};
use crate::{
    error::StoreError,
    types::{Op, Txn, TxnOutcome},
};

/// Something that goes wrong for a while.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    /// A machine loses power.
    Crash,
    LeaderCrash,
    /// All machines lose power at the same time.
    Outage,
    /// The same while one of them has blocking work to do.
    OutageDuringWork,
    /// A machine is stopped and started by its administrator.
    Restart,
    /// Nobody reaches a machine, and it reaches nobody.
    Isolation,
    LeaderIsolation,
    /// The same for so long that the others have dropped what the machine needs.
    LongIsolation,
    /// Messages pass only in one direction, between some machines.
    OneWay,
    /// The machines are divided into two groups.
    Division,
    /// The leader's connections with some or all others are closed, though it goes on.
    ClosedConnections,
    /// The same, and its machine refuses new ones for a while.
    RefusedConnections,
    /// Messages are late, get lost, and come twice.
    BadNetwork,
    SlowDisk,
    StalledDisk,
    /// A leader that was cut off returns, and loses power soon after.
    DeposedLeaderCrash,
    /// A machine loses its disk, and becomes a new member.
    Replacement,
    /// The founder loses its disk and starts a cluster of its own, before it is replaced.
    SecondFounder,
}

impl Fault {
    /// All of them.
    pub(super) const ALL: &'static [Fault] = &[
        Fault::Crash,
        Fault::LeaderCrash,
        Fault::Outage,
        Fault::OutageDuringWork,
        Fault::Restart,
        Fault::Isolation,
        Fault::LeaderIsolation,
        Fault::LongIsolation,
        Fault::OneWay,
        Fault::Division,
        Fault::ClosedConnections,
        Fault::RefusedConnections,
        Fault::BadNetwork,
        Fault::SlowDisk,
        Fault::StalledDisk,
        Fault::DeposedLeaderCrash,
        Fault::Replacement,
        Fault::SecondFounder,
    ];
}

/// Lets things go wrong for the time of the plan, and then repairs everything.
pub(super) async fn inject(cluster: &Arc<Cluster>) {
    let mut rng = cluster.world.rng("faults");
    let end = Instant::now() + Duration::from_secs(cluster.plan.seconds);
    // One disk at a time, so that no data is lost that the cluster needs.
    let replacing = Arc::new(tokio::sync::Mutex::new(()));
    let mut repairs = Vec::new();
    while Instant::now() < end {
        sleep(rng.millis(cluster.plan.gap)).await;
        let faults = &cluster.plan.faults;
        if faults.is_empty() {
            continue;
        }
        let fault = faults[rng.below(faults.len())];
        let incident = Incident { cluster: cluster.clone(), rng: Random::new(rng.number()) };
        repairs.push((fault, tokio::spawn(incident.happen(fault, replacing.clone()))));
    }
    for (fault, repair) in repairs {
        if timeout(PATIENCE * 2, repair).await.is_err() {
            cluster.world.violation(format!("{fault:?} cannot be repaired"));
        }
    }
    cluster.network.set_conditions(Conditions { delay: (1, 3), lost: 0, repeated: 0 });
    (0..cluster.plan.members).for_each(|machine| cluster.disk(machine).set_speed((0, 2)));
    cluster.world.note("nothing fails any more");
}

/// One fault.
struct Incident {
    cluster: Arc<Cluster>,
    rng: Random,
}

type Pairs = BTreeSet<(usize, usize)>;

/// Both directions between each two machines of different groups.
fn between(machines: usize, is_in_first: impl Fn(usize) -> bool) -> Pairs {
    let all = (0..machines).flat_map(|a| (0..machines).map(move |b| (a, b)));
    all.filter(|(a, b)| is_in_first(*a) != is_in_first(*b)).collect()
}

impl Incident {
    async fn happen(mut self, fault: Fault, replacing: Arc<tokio::sync::Mutex<()>>) {
        let machines = self.cluster.plan.members;
        let any = self.rng.below(machines);
        let leader = self.cluster.leader().unwrap_or(any);
        self.cluster.world.note(&format!("{fault:?}, machine {any}, leader {leader}"));
        match fault {
            Fault::Crash => self.lose_power(&[any]).await,
            Fault::LeaderCrash => self.lose_power(&[leader]).await,
            Fault::Outage => self.lose_power(&(0..machines).collect::<Vec<_>>()).await,
            Fault::OutageDuringWork => {
                self.cluster.world.wait_for_work().await;
                self.pause((4, 8)).await;
                self.lose_power(&(0..machines).collect::<Vec<_>>()).await;
            }
            Fault::Restart => {
                self.cluster.stop(any).await;
                self.pause((0, 1500)).await;
                self.cluster.start(any).await;
            }
            Fault::Isolation => self.cut(between(machines, |machine| machine == any), (300, 3000)).await,
            Fault::LeaderIsolation => {
                self.cut(between(machines, |machine| machine == leader), (600, 3500)).await;
            }
            Fault::LongIsolation => {
                self.cut(between(machines, |machine| machine == any), (4000, 6000)).await;
            }
            Fault::OneWay => {
                let is_sender = self.rng.percent(50);
                let is_cut = |(from, to): &(usize, usize)| if is_sender { *from == any } else { *to == any };
                let pairs = between(machines, |machine| machine == any).into_iter().filter(is_cut).collect();
                self.cut(pairs, (300, 3000)).await;
            }
            Fault::Division => {
                let first = self.rng.below(1_u64 << machines);
                self.cut(between(machines, |machine| (first >> machine) & 1 == 1), (500, 3000)).await;
            }
            Fault::ClosedConnections => self.close_connections(leader).await,
            Fault::RefusedConnections => {
                self.cluster.network.refuse(leader);
                self.close_connections(leader).await;
                self.cluster.network.accept(leader);
            }
            Fault::BadNetwork => {
                let bad = Conditions { delay: (1, 150), lost: 12, repeated: 12 };
                self.cluster.network.set_conditions(bad);
                self.pause((500, 4000)).await;
                self.cluster.network.set_conditions(self.cluster.plan.network);
            }
            Fault::SlowDisk => {
                let disk = self.cluster.disk(any);
                disk.set_speed((20, 120));
                self.pause((500, 4000)).await;
                disk.set_speed(self.cluster.plan.disk);
            }
            Fault::StalledDisk => self.cluster.disk(any).stall(self.rng.millis((200, 3000))),
            Fault::DeposedLeaderCrash => {
                self.cut(between(machines, |machine| machine == leader), (1500, 2500)).await;
                self.pause((50, 600)).await;
                self.lose_power(&[leader]).await;
            }
            Fault::Replacement => {
                let _alone = replacing.lock().await;
                self.replace(any).await;
            }
            Fault::SecondFounder => {
                let _alone = replacing.lock().await;
                self.start_second_cluster().await;
            }
        }
    }

    async fn pause(&mut self, range: (u64, u64)) {
        sleep(self.rng.millis(range)).await;
    }

    /// Machines lose power at the same time, and start again one after the other.
    async fn lose_power(&mut self, machines: &[usize]) {
        machines.iter().for_each(|machine| self.cluster.crash(*machine));
        for machine in machines {
            self.pause((0, 2000 / machines.len() as u64)).await;
            self.cluster.start(*machine).await;
        }
    }

    /// Keeps messages from passing for a while.
    async fn cut(&mut self, pairs: Pairs, milliseconds: (u64, u64)) {
        self.cluster.network.cut(&pairs);
        self.pause(milliseconds).await;
        self.cluster.network.mend(&pairs);
        self.cluster.world.note(&format!("messages pass again: {pairs:?}"));
    }

    /// Closes the connections of a leader with some or all others. It must go on as before, unless something else happens.
    async fn close_connections(&mut self, leader: usize) {
        let term = |incident: &Incident| incident.cluster.server(leader)?.store.leadership().borrow().term;
        let before = term(self);
        let others = if self.rng.percent(50) { u64::MAX } else { self.rng.number() };
        self.cluster.network.disconnect(leader, |machine| (others >> machine) & 1 == 1);
        self.pause((200, 900)).await;
        let is_only_fault = self.cluster.plan.faults == [Fault::ClosedConnections];
        if is_only_fault && before.is_some() && term(self) != before {
            let what = format!("machine {leader} was deposed, though only its connections were closed");
            self.cluster.world.violation(what);
        }
    }

    /// Replaces the disk of a machine, which then becomes a new member.
    async fn replace(&mut self, machine: usize) {
        self.cluster.wipe(machine, false);
        self.cluster.start(machine).await;
        // The others may take it for the old one.
        self.pause((100, 1500)).await;
        self.cluster.admit(machine).await;
    }

    /// The founder starts again with an empty disk, as if it had never had another. The others must not take it for the old one.
    async fn start_second_cluster(&mut self) {
        let founder = self.cluster.servers().into_iter().find(|server| server.store.member_id() == 1);
        let Some(founder) = founder.map(|server| server.machine) else { return };
        self.cluster.wipe(founder, true);
        self.cluster.start(founder).await;
        for revision in 1..=3 {
            self.pause((200, 800)).await;
            let Some(server) = self.cluster.foreign_server(founder) else { break };
            let op = Op::Put { key: "foreign".into(), value: revision.to_string().into() };
            let written =
                server.call(PATIENCE, server.store.txn(Txn { compare: vec![], ops: vec![op] })).await;
            let members = server.store.members().len();
            match written {
                Some(Ok(TxnOutcome::Committed { revision: found })) if (found, members) == (revision, 1) => {}
                // It was stopped.
                Some(Err(StoreError::Closed)) | None => break,
                Some(outcome) => {
                    let what =
                        format!("a second founder has {members} members; write {revision}: {outcome:?}");
                    self.cluster.world.violation(what);
                }
            }
        }
        self.replace(founder).await;
    }
}
