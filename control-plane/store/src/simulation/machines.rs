//! The machines of a cluster. A loss of power is simulated by a copy of the disk at that instant: what runs on the old one reaches nobody
//! any more, and is ended.

use std::{fs, path::PathBuf, sync::Arc, time::Duration};

use parking_lot::Mutex;
use skep_testing::Random;
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};

use super::{
    World,
    disk::{self, Disk},
    history::History,
    network::{Network, address},
    observers,
    plan::Plan,
};
use crate::{
    config::{Config, Replication},
    error::StoreError,
    store::Store,
};

/// Limit for changes of the members, and for everything that must happen once nothing fails any more.
pub(super) const PATIENCE: Duration = Duration::from_secs(180);

/// The machines, and what they have in common.
pub(super) struct Cluster {
    pub(super) world: Arc<World>,
    pub(super) network: Arc<Network>,
    pub(super) history: Arc<History>,
    pub(super) plan: Plan,
    root: PathBuf,
    machines: Mutex<Vec<Machine>>,
    rng: Mutex<Random>,
}

struct Machine {
    /// Counts starts and losses of power.
    run: watch::Sender<u64>,
    power: Power,
    dir: PathBuf,
    disk: Arc<Disk>,
    /// On an empty disk, it starts a cluster of its own.
    is_founder: bool,
    /// Its cluster is another one.
    is_foreign: bool,
}

enum Power {
    Off,
    /// Its store is being opened or closed.
    Busy,
    On(Store),
}

/// A store that runs.
#[derive(Clone)]
pub(super) struct Server {
    pub(super) machine: usize,
    pub(super) store: Store,
    run: u64,
    now: watch::Receiver<u64>,
}

impl Server {
    /// The number of this start of the machine.
    pub(super) fn run(&self) -> u64 {
        self.run
    }

    /// Everything that all members have in common after the same log entry.
    pub(super) fn state(&self) -> String {
        format!("{} {:?}", self.store.state_hash(), self.store.members())
    }

    /// The outcome of an operation, or none if the machine stops before.
    pub(super) async fn unless_stopped<T>(&self, operation: impl Future<Output = T>) -> Option<T> {
        let mut now = self.now.clone();
        tokio::select! {
            biased;
            _ = now.wait_for(|run| *run != self.run) => None,
            outcome = operation => Some(outcome),
        }
    }

    /// The outcome of an operation, or none if the caller gives up before.
    pub(super) async fn call<T>(&self, limit: Duration, operation: impl Future<Output = T>) -> Option<T> {
        self.unless_stopped(timeout(limit, operation)).await?.ok()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.root);
    }
}

/// Ends what ran on a machine that has lost power, and removes its old disk.
async fn bury(store: Option<Store>, dir: PathBuf) {
    if let Some(store) = store {
        store.shutdown().await;
    }
    let _ = fs::remove_dir_all(dir);
}

impl Cluster {
    pub(super) fn new(world: &Arc<World>, plan: Plan) -> Arc<Cluster> {
        let root = disk::root();
        let machine = |number: usize| Machine {
            run: watch::Sender::new(0),
            power: Power::Off,
            dir: root.join(format!("{number}-0")),
            disk: Arc::new(Disk::new(world.rng(&format!("disk {number}")), plan.disk)),
            is_founder: number == 0,
            is_foreign: false,
        };
        let machines = (0..plan.members).map(machine).collect();
        Arc::new(Cluster {
            world: world.clone(),
            network: Network::new(world.clone(), plan.network),
            history: History::new(world.clone()),
            rng: Mutex::new(world.rng("machines")),
            machines: Mutex::new(machines),
            root,
            plan,
        })
    }

    /// The store of a machine, if it runs and belongs to the cluster.
    pub(super) fn server(&self, machine: usize) -> Option<Server> {
        self.server_of(machine, false)
    }

    /// The store of a machine that has a cluster of its own.
    pub(super) fn foreign_server(&self, machine: usize) -> Option<Server> {
        self.server_of(machine, true)
    }

    fn server_of(&self, number: usize, is_foreign: bool) -> Option<Server> {
        let machines = self.machines.lock();
        let machine = machines.get(number)?;
        let Power::On(store) = &machine.power else { return None };
        let now = machine.run.subscribe();
        let run = *now.borrow();
        (machine.is_foreign == is_foreign).then(|| Server { machine: number, store: store.clone(), run, now })
    }

    /// All stores that run and belong to the cluster.
    pub(super) fn servers(&self) -> Vec<Server> {
        (0..self.plan.members).filter_map(|machine| self.server(machine)).collect()
    }

    /// The machine that leads, if there is one.
    pub(super) fn leader(&self) -> Option<usize> {
        let leads = |server: &Server| server.store.leadership().borrow().term.is_some();
        self.servers().into_iter().find(leads).map(|server| server.machine)
    }

    pub(super) fn disk(&self, machine: usize) -> Arc<Disk> {
        self.machines.lock()[machine].disk.clone()
    }

    fn config(&self, number: usize, run: u64, machine: &Machine) -> Config {
        let transport = self.network.start(number, run);
        let replication = Replication { address: address(number), transport, join: !machine.is_founder };
        Config {
            checkpoint_bytes: self.plan.checkpoint_bytes,
            checkpoint_interval: Duration::from_secs(5),
            segment_bytes: 64 << 10,
            history_bytes: self.plan.history_bytes,
            checkpoint_cache_bytes: 1 << 20,
            replication: self.plan.is_replicated.then_some(replication),
            timing: self.plan.timing(),
            ..Config::new(&machine.dir)
        }
    }

    /// Starts a machine, unless it runs.
    pub(super) async fn start(self: &Arc<Self>, number: usize) {
        let (run, config) = {
            let mut machines = self.machines.lock();
            let machine = &mut machines[number];
            if !matches!(machine.power, Power::Off) {
                return;
            }
            machine.power = Power::Busy;
            let run = *machine.run.borrow();
            self.world.add_disk(machine.dir.join("log"), machine.disk.clone());
            (run, self.config(number, run, machine))
        };
        self.world.note(&format!("machine {number} starts"));
        let dir = config.dir.clone();
        let opened = Store::open(config).await;
        if self.took_over(number, run, &opened) {
            self.began(number, opened);
        } else {
            // The power failed meanwhile.
            bury(opened.ok(), dir).await;
        }
    }

    /// Makes a store that was opened the one of its machine, unless that has lost power since.
    fn took_over(&self, number: usize, run: u64, opened: &Result<Store, StoreError>) -> bool {
        let mut machines = self.machines.lock();
        let machine = &mut machines[number];
        if *machine.run.borrow() != run {
            return false;
        }
        machine.power = match opened {
            Ok(store) => Power::On(store.clone()),
            Err(_) => Power::Off,
        };
        true
    }

    fn began(self: &Arc<Self>, number: usize, opened: Result<Store, StoreError>) {
        let store = match opened {
            Ok(store) => store,
            Err(error) => {
                self.world.violation(format!("machine {number} cannot start again: {error}"));
                return;
            }
        };
        let (given, (_, kept)) = (self.network.vote(number), store.progress());
        if given.is_some_and(|given| given > kept) {
            self.world
                .violation(format!("machine {number} has forgotten its vote {given:?}, and has {kept}"));
        }
        self.world.note(&format!("machine {number} runs at revision {}", store.revision()));
        self.network.listen(number, store.peer_service());
        for server in [self.server(number), self.foreign_server(number)].into_iter().flatten() {
            tokio::spawn(observers::wait_for_failure(self.clone(), server));
        }
        if let Some(server) = self.server(number) {
            tokio::spawn(observers::follow(self.clone(), server));
        }
    }

    /// Lets a machine lose power.
    pub(super) fn crash(&self, number: usize) {
        let (old, new, power) = {
            let mut machines = self.machines.lock();
            let machine = &mut machines[number];
            if matches!(machine.power, Power::Off) {
                return;
            }
            machine.run.send_modify(|run| *run += 1);
            let new = self.root.join(format!("{number}-{}", *machine.run.borrow()));
            let power = std::mem::replace(&mut machine.power, Power::Off);
            (std::mem::replace(&mut machine.dir, new.clone()), new, power)
        };
        self.network.stop(number);
        let rng = &mut *self.rng.lock();
        let (is_written, is_torn) = (rng.percent(60), rng.percent(70));
        let last = if !is_written {
            "lost"
        } else if is_torn {
            "torn"
        } else {
            "on disk"
        };
        self.world.note(&format!("machine {number} loses power; what it was writing is {last}"));
        let log = self.world.remove_log(&old.join("log"));
        let interrupted = log.and_then(|log| log.lose_power(is_written));
        if old.exists() {
            disk::copy(&old, &new).unwrap();
        }
        if let Some(interrupted) = interrupted.filter(|_| is_torn) {
            disk::tear(&new.join("log"), &interrupted, rng).unwrap();
        }
        // One that is being opened ends when it is open.
        if let Power::On(store) = power {
            tokio::spawn(bury(Some(store), old));
        }
    }

    /// Stops a machine as its administrator would.
    pub(super) async fn stop(&self, number: usize) {
        let (run, store, dir) = {
            let mut machines = self.machines.lock();
            let machine = &mut machines[number];
            let run = *machine.run.borrow();
            match std::mem::replace(&mut machine.power, Power::Busy) {
                Power::On(store) => (run, store, machine.dir.clone()),
                other => {
                    machine.power = other;
                    return;
                }
            }
        };
        self.world.note(&format!("machine {number} is stopped"));
        if timeout(PATIENCE, store.shutdown()).await.is_err() {
            self.world.violation(format!("machine {number} does not stop"));
        }
        if !self.switch_off(number, run) {
            // It lost power while it stopped.
            let _ = fs::remove_dir_all(dir);
        }
    }

    /// Completes a stop, unless the machine has lost power since.
    fn switch_off(&self, number: usize, run: u64) -> bool {
        let mut machines = self.machines.lock();
        let machine = &mut machines[number];
        if *machine.run.borrow() != run {
            return false;
        }
        machine.run.send_modify(|run| *run += 1);
        machine.power = Power::Off;
        self.world.remove_log(&machine.dir.join("log"));
        self.network.stop(number);
        true
    }

    /// Gives a machine an empty disk. As a founder, it then starts a cluster of its own.
    pub(super) fn wipe(&self, number: usize, is_founder: bool) {
        self.crash(number);
        self.world.note(&format!("machine {number} gets an empty disk"));
        self.network.forget_vote(number);
        let mut machines = self.machines.lock();
        let machine = &mut machines[number];
        machine.run.send_modify(|run| *run += 1);
        let new = self.root.join(format!("{number}-{}", *machine.run.borrow()));
        let _ = fs::remove_dir_all(std::mem::replace(&mut machine.dir, new));
        machine.is_founder = is_founder;
        machine.is_foreign = is_founder;
    }

    /// Makes a machine a member, in place of the one that it was before.
    pub(super) async fn admit(&self, number: usize) {
        let deadline = Instant::now() + PATIENCE;
        while !self.try_to_admit(number).await {
            if Instant::now() > deadline {
                self.world.violation(format!("machine {number} does not become a member"));
                return;
            }
            sleep(Duration::from_millis(100)).await;
        }
        self.world.note(&format!("machine {number} is a member"));
    }

    async fn try_to_admit(&self, number: usize) -> bool {
        let Some(new) = self.server(number) else { return false };
        let others = self.servers().into_iter().filter(|server| server.machine != number);
        let others: Vec<Server> = others.collect();
        if others.is_empty() {
            return false;
        }
        let any = self.rng.lock().below(others.len());
        let other = &others[any];
        // So that the list of members is the current one.
        if !matches!(other.call(PATIENCE, other.store.barrier()).await, Some(Ok(_))) {
            return false;
        }
        let (id, own) = (new.store.member_id(), address(number));
        for member in other.store.members() {
            if member.address == own && member.id != id {
                let removed = other.call(PATIENCE, other.store.remove_member(member.id)).await;
                if !matches!(removed, Some(Ok(()))) {
                    return false;
                }
            }
        }
        matches!(other.call(PATIENCE, other.store.add_member(id, &own)).await, Some(Ok(())))
    }
}
