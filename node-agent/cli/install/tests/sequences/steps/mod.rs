//! The steps of an operator.

mod safeguards;

use super::backups::{SECRETS, Site, Writes};
use super::machine::{Completed, Machine, eventually};
use super::world::{Server, World};
use base64::{Engine, engine::general_purpose::STANDARD};
use serde_json::json;
use skep_object::json::{list, text};
use skep_testing::{Random, wait};
use std::fs;
use std::thread::sleep;
use std::time::Duration;

/// The flags that `skep init` or `skep join` has saved.
const FLAGS: &str = "/etc/skep/config.yaml.d/50-flags.yaml";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Action {
    Write,
    Snapshot,
    Rehearse,
    Restore,
    Join,
    FailOver,
    Reset,
    Prune,
    Purge,
    Upgrade,
    LoseKeys,
    CloneServer,
    TryDefaults,
    BringBack,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Manner {
    Plain,
    Repeated,
    /// The command, or the server that does the work, is killed. The operator then completes the step.
    Interrupted,
    /// The machine first gets the settings of the other site.
    WrongSettings,
}

pub(super) struct Operator<'a> {
    world: World<'a>,
    random: Random,
    /// A line for each step so far.
    story: &'a mut Vec<String>,
    manner: Manner,
}

impl<'a> Operator<'a> {
    /// Creates a cluster with the gateway, a Secret and a volume.
    pub(super) fn begin(mut world: World<'a>, seed: u64, story: &'a mut Vec<String>) -> Self {
        story.push("Init on machine 0".to_owned());
        Site::East.install(&world.machines[0]);
        world.machines[0].run("skep init --gateway --node-name first").succeeded();
        world.add_cluster(story.len(), 0, Site::East, Writes::new());
        world.check();
        let mut operator = Operator { world, random: Random::new(seed), story, manner: Manner::Plain };
        operator.write(operator.world.servers[0]);
        operator
    }

    /// Draws one of the possible steps, takes it, and checks the result.
    pub(super) fn step(&mut self) {
        use Action::{
            BringBack, CloneServer, FailOver, Join, LoseKeys, Prune, Purge, Rehearse, Reset, Restore,
            Snapshot, TryDefaults, Upgrade, Write,
        };
        let servers = &self.world.servers;
        let is_free = |number: &usize| servers.iter().all(|server| server.machine != *number);
        let free = Vec::from_iter((0..self.world.machines.len()).filter(is_free));
        let (server, free) = (self.random.choose(servers).copied(), self.random.choose(&free).copied());
        let mut actions = Vec::from_iter(free.iter().flat_map(|_| [Restore, Restore, TryDefaults]));
        if let Some(server) = server {
            actions.extend([
                Write, Write, Snapshot, Rehearse, Reset, Reset, Prune, Upgrade, LoseKeys, BringBack,
            ]);
            actions.extend((self.world.members(server).len() == 1).then_some(Purge));
            actions
                .extend(free.filter(|_| !self.world.machine(server).has_had_others()).map(|_| CloneServer));
            actions.extend(free.iter().flat_map(|_| [Join; 3]));
            actions.extend(vec![FailOver; (self.world.members(server).len() - 1) * 5]);
        }
        let action = self.random.pick(&actions);
        self.manner =
            self.random.pick(&[Manner::Plain, Manner::Repeated, Manner::Interrupted, Manner::WrongSettings]);
        let number = if matches!(action, Restore | Join | CloneServer | TryDefaults) {
            free
        } else {
            server.map(|server| server.machine)
        };
        let number = number.unwrap();
        self.story.push(format!("{action:?} ({:?}) on machine {number}", self.manner));
        match action {
            Restore => self.restore(number),
            Join => self.join(number, server.unwrap()),
            Reset => self.reset(server.unwrap()),
            Purge => self.purge(server.unwrap()),
            Upgrade => self.upgrade(server.unwrap()),
            LoseKeys => self.lose_keys(server.unwrap()),
            CloneServer => self.clone_server(number, server.unwrap()),
            TryDefaults => self.try_defaults(number),
            BringBack => self.bring_back(server.unwrap()),
            Rehearse => self.rehearse(server.unwrap()),
            FailOver => self.fail_over(server.unwrap()),
            Write => self.by_server(server.unwrap(), Self::write),
            Snapshot => self.by_server(server.unwrap(), Self::snapshot),
            Prune => self.by_server(server.unwrap(), Self::prune),
        }
        self.world.check();
    }

    fn note(&mut self, detail: &str) {
        self.story.last_mut().unwrap().push_str(&format!(", {detail}"));
    }

    /// A time of up to this number of milliseconds; short ones are more likely.
    fn moment(&mut self, millis: u64) -> Duration {
        let limit = (millis * 1000) >> self.random.below(4_u32);
        Duration::from_micros(self.random.below(limit))
    }

    /// Gives a machine the settings of the `right` site, or the wrong ones.
    fn install(&self, machine: &Machine, right: Site) -> Site {
        let site = if self.manner == Manner::WrongSettings { right.other() } else { right };
        site.install(machine);
        site
    }

    fn restart_with_wrong_settings(&mut self, server: Server) -> Server {
        let machine = self.world.machine(server);
        let changed = Server { site: self.install(machine, server.site), ..server };
        machine.systemctl("restart");
        *self.world.servers.iter_mut().find(|one| one.since == server.since).unwrap() = changed;
        self.world.check();
        changed
    }

    /// Takes a step whose work a server does.
    fn by_server(&mut self, mut server: Server, step: fn(&mut Self, Server)) {
        match self.manner {
            Manner::WrongSettings => server = self.restart_with_wrong_settings(server),
            Manner::Repeated => {
                step(self, server);
                self.world.check();
            }
            Manner::Plain | Manner::Interrupted => {}
        }
        step(self, server);
    }

    /// Makes the first attempt of an interrupted or repeated command. A kill comes up to `millis` after one of these `lines` of its output.
    fn attempt(&mut self, machine: &Machine, command: &str, lines: &[usize], millis: u64) {
        if self.manner == Manner::Interrupted {
            let (lines, moment) = (self.random.pick(lines), self.moment(millis));
            let ended = machine.run(&format!("interrupt {lines} {} {command}", moment.as_secs_f64()));
            let outcome = if ended.code == Some(128 + 9) { "killed" } else { "ended before the kill" };
            self.note(&format!("{outcome} {moment:.0?} after line {lines}"));
        } else if self.manner == Manner::Repeated {
            machine.run(command).succeeded();
        }
        self.world.check_files();
    }

    /// A command has to succeed, but a second attempt may say with this `refusal` that the first one has done the work.
    #[track_caller]
    fn expect_done(&self, command: Completed, refusal: &str) {
        if !(matches!(self.manner, Manner::Repeated | Manner::Interrupted) && command.says(refusal)) {
            command.succeeded();
        }
    }

    fn crash_if_interrupted(&self, server: Server) {
        if self.manner == Manner::Interrupted {
            self.world.machine(server).systemctl("crash");
            self.world.machine(server).systemctl("start");
        }
    }

    /// Writes a Secret, and makes a local volume as the agent does.
    fn write(&mut self, server: Server) {
        let (machine, value) = (self.world.machine(server), STANDARD.encode(self.random.bytes(6)));
        let name = format!("pvc-00000000-0000-4000-8000-{:012}", self.world.volumes.len());
        let dir = format!("{}/{name}", server.site.volumes_dir());
        machine.write(&format!("{dir}/file"), &value);
        self.world.volumes.push((machine.at(&dir).join("file"), value.clone()));
        let spec = json!({"capacity": {"storage": "1Mi"}, "accessModes": ["ReadWriteOnce"], "hostPath": {"path": dir}});
        machine.create("/api/v1/persistentvolumes", &json!({"metadata": {"name": name}, "spec": spec}));
        machine.create(SECRETS, &json!({"metadata": {"name": name}, "data": {"value": value}}));
        self.world.clusters[server.cluster].writes.insert(name, value);
        self.crash_if_interrupted(server);
    }

    /// Makes a regular snapshot due: the server starts without its last one.
    fn snapshot(&mut self, server: Server) {
        let machine = self.world.machine(server);
        machine.systemctl("stop");
        let last = self.world.completed.iter_mut().find(|backup| backup.is_of(server)).unwrap();
        let uploaded = self.world.backups.folder(server.site).join(&last.name);
        fs::rename(machine.at(&last.file), machine.at("/tmp/last")).unwrap();
        last.file = "/tmp/last".to_owned();
        // The times in the names of snapshots are whole seconds.
        sleep(Duration::from_secs(1));
        if self.manner == Manner::Interrupted {
            let (dir, seconds) = (server.site.snapshot_dir(), self.moment(200).as_secs_f64());
            machine.run(&format!("interrupt_snapshot {dir} {seconds}")).succeeded();
            // The S3 server may still work on the last request.
            sleep(Duration::from_secs(1));
            if let Some(name) = self.world.new_snapshot(server).filter(|_| !uploaded.exists()) {
                self.note("ended before the kill");
                self.world.record(server, name);
            }
            self.world.check_files();
        }
        machine.systemctl("start");
        wait::blocking("retention removes the former upload", || !uploaded.exists());
    }

    fn rehearse(&mut self, server: Server) {
        let (machine, command) = (self.world.machine(server), "skep snapshot rehearse --output=json");
        let site = self.install(machine, server.site);
        self.attempt(machine, command, &[0], 400);
        let rehearsal = machine.run(command);
        server.site.install(machine);
        assert_eq!(fs::read_dir(machine.at("/var/tmp")).unwrap().count(), 0, "a rehearsal has left files");
        if site != server.site && rehearsal.code == Some(1) {
            return self.note("refused");
        }
        let report = rehearsal.json();
        let writes = self.world.backups.content(&report);
        assert!(list(&report, "volumes").iter().map(|one| text(one, "name")).eq(writes.keys()), "{report}");
        let mut own = self.world.completed.iter().filter(|backup| backup.server.cluster == server.cluster);
        let is_own = own.any(|backup| report["origin"] == backup.url());
        assert!(is_own || site != server.site, "the backup is not of this cluster: {report}");
    }

    /// Restores the newest backup of a cluster, whether that still runs or not. A machine that has the file uses it instead of S3.
    fn restore(&mut self, number: usize) {
        let (machine, cluster) = (&self.world.machines[number], self.random.below(self.world.clusters.len()));
        let backup = self.world.completed.iter().rfind(|one| one.server.cluster == cluster).unwrap().clone();
        let is_local = backup.server.machine == number;
        let source = if is_local { backup.file.clone() } else { backup.url() };
        self.note(&format!("from the backup of machine {}", backup.server.machine));
        let command = format!("skep init --from {source} --node-name step-{}", self.story.len());
        let site = self.install(machine, backup.server.site);
        self.attempt(machine, &command, &[1, 1, 1, 2, 3, 4, 5, 6], 400);
        let restore = machine.run(&command);
        if site != backup.server.site && !is_local {
            assert!(restore.code == Some(1) && restore.says("cannot decrypt"), "{}", restore.text);
            assert!(!machine.at("/var/lib/skep/store").exists(), "a refused restore has left a store");
            return self.note("refused");
        }
        self.expect_done(restore, "this machine is in a cluster");
        self.world.add_cluster(self.story.len(), number, site, backup.writes);
    }

    fn join(&mut self, number: usize, server: Server) {
        self.note(&format!("to machine {}", server.machine));
        let printed =
            self.world.machine(server).run("skep token create --server --print-join-command").succeeded();
        let command = printed.lines().find(|line| line.starts_with("skep join")).unwrap();
        let (machine, since) = (&self.world.machines[number], self.story.len());
        let (command, site) =
            (format!("{command} --node-name step-{since}"), self.install(machine, server.site));
        self.attempt(machine, &command, &[2, 3, 4, 5, 6], 400);
        machine.run(&command).succeeded();
        self.world.servers.push(Server { since, machine: number, cluster: server.cluster, site });
    }

    /// Of three servers, the leader stops until another one leads. Of two, `server` goes on alone.
    fn fail_over(&mut self, mut server: Server) {
        if self.manner == Manner::WrongSettings {
            let _ = fs::remove_file(self.world.machine(server).at(FLAGS));
            server = self.restart_with_wrong_settings(server);
        }
        let members = self.world.members(server);
        let without =
            |lost: Server| Vec::from_iter(members.iter().copied().filter(|one| one.since != lost.since));
        if let [lost] = without(server)[..] {
            return self.recover(server, lost);
        }
        for _ in 0..=usize::from(self.manner == Manner::Repeated) {
            let old = self.world.leader(&members);
            self.world.machine(old).systemctl(if self.manner == Manner::Interrupted {
                "crash"
            } else {
                "stop"
            });
            let new = self.world.leader(&without(old));
            self.note(&format!("machine {} leads after {}", new.machine, old.machine));
            self.crash_if_interrupted(new);
            self.world.machine(old).systemctl("start");
            self.world.check();
        }
    }

    fn recover(&mut self, server: Server, lost: Server) {
        self.note(&format!("machine {} is lost", lost.machine));
        let machine = self.world.machine(server);
        self.world.machine(lost).systemctl("crash");
        machine.systemctl("stop");
        self.attempt(machine, "skep-server recover", &[0], 400);
        self.expect_done(machine.run("skep-server recover"), "the only member already");
        machine.systemctl("start");
        self.world.machine(lost).run("skep reset --force").succeeded();
        self.world.servers.retain(|one| one.cluster != server.cluster);
        let writes = self.world.clusters[server.cluster].writes.clone();
        self.world.expect_kept(lost.machine, "before-reset-", &writes);
        self.world.add_cluster(self.story.len(), server.machine, server.site, writes);
    }

    /// Adds and removes manifests of a new object and of all Secrets. The Secrets existed before, so they have to stay.
    fn prune(&mut self, server: Server) {
        let (members, name) = (self.world.members(server), format!("pruned-{}", self.random.number()));
        let manifest =
            |kind, name: &str| format!("{{apiVersion: v1, kind: {kind}, metadata: {{name: {name}}}}}\n");
        let mut all = vec![manifest("ConfigMap", "kept"), manifest("ConfigMap", &name)];
        all.extend(self.world.clusters[server.cluster].writes.keys().map(|name| manifest("Secret", name)));
        let machine = self.world.machine(server);
        for count in [all.len(), 1] {
            for member in &members {
                self.world.machine(*member).write("/etc/skep/manifests/all.yaml", all[..count].join("---\n"));
            }
            if count == 1 {
                self.crash_if_interrupted(server);
            }
            eventually(|| {
                let status = machine.get("/skep/v1/status");
                let is_applied = text(&status, "manifests").starts_with(&format!("{count} applied"));
                is_applied.then_some(()).ok_or(format!("{count} manifests are not applied: {status}"))
            });
        }
        let exists =
            |name: &str| !machine.get(&format!("/api/v1/namespaces/default/configmaps/{name}")).is_null();
        assert!(exists("kept"), "an object with a manifest was pruned");
        // A new leader deletes nothing that the former one has applied.
        assert!(members.len() > 1 || !exists(&name), "nothing was pruned");
    }
}
