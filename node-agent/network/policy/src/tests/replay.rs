//! Writes tables as the agent does, and checks connections after each write.

use skep_abi::VerdictKey;
use skep_abi::policy::{ANY_CLASS, rule_set};
use skep_dataplane::{PolicyRoom, PolicyTables};

use super::{Connection, allowed};

/// Writes the steps of an update. After each write, every connection must have its verdict of before or of after the update.
pub(super) fn replay(tables: &mut PolicyTables, steps: &[PolicyTables], connections: &[Connection]) {
    replay_in(PolicyRoom::default(), tables, steps, connections, &[]);
}

/// The same in maps with this room, which must never be exceeded. The `others` may be refused for a moment, but not allowed.
pub(super) fn replay_in(
    room: PolicyRoom,
    tables: &mut PolicyTables,
    steps: &[PolicyTables],
    connections: &[Connection],
    others: &[Connection],
) {
    let Some(last) = steps.last() else { return };
    let mut constant: Vec<(Connection, bool)> = Vec::new();
    for (list, may_close) in [(connections, false), (others, true)] {
        for connection in list.iter().filter(|connection| last.pods.contains_key(&connection.pod)) {
            let before = allowed(tables, connection);
            if before == allowed(last, connection) && !(before && may_close) {
                constant.push((*connection, before));
            }
        }
    }
    for (number, step) in steps.iter().enumerate() {
        assert!(tables.has_room_for(step, room), "step {number} closes all pods");
        let mut writes = 0;
        tables.update_stepwise(step, room, |tables| {
            writes += 1;
            assert!(tables.classes.len() <= room.classes && tables.blocks.len() <= room.blocks);
            assert!(tables.verdicts.len() <= room.verdicts);
            for (connection, verdict) in &constant {
                let found = allowed(tables, connection);
                assert_eq!(found, *verdict, "{connection:?} after write {writes} of step {number}");
            }
        });
        assert_eq!(*tables, *step);
    }
}

/// Tables with the same effect in which all numbers differ, and no two addresses or blocks share a class.
pub(super) fn with_a_class_for_each_entry(tables: &PolicyTables) -> PolicyTables {
    let number = |set: u64| if set < rule_set::FIRST { set } else { set.rotate_left(8) };
    let mut other = PolicyTables { verdicts: Default::default(), ..tables.clone() };
    let mut copy = |from: u64, class: u64| {
        let rows = tables.verdicts.iter().filter(|((key, _), _)| key.class == from);
        other.verdicts.extend(rows.map(|(&(key, length), &verdict)| {
            ((VerdictKey { set: number(key.set), class, ..key }, length), verdict)
        }));
    };
    copy(ANY_CLASS, ANY_CLASS);
    let classes = other.classes.values_mut().chain(other.blocks.values_mut());
    for (class, own) in classes.filter(|class| **class != ANY_CLASS).zip(1..) {
        copy(std::mem::replace(class, own), own);
    }
    for pod in other.pods.values_mut() {
        (pod.ingress, pod.egress) = (number(pod.ingress), number(pod.egress));
    }
    other
}
