//! Ends the pods that write to a local volume beyond its limit, and warns them before.

use super::{IMMEDIATE, terminate};
use crate::workers::Pods;
use skep_pods_lifecycle::pod::admit::is_critical;
use skep_pods_lifecycle::pod::sandbox::id;
use std::collections::BTreeSet;
use std::time::Duration;

/// Interval between checks while a volume is nearly full.
const PERIOD: Duration = Duration::from_secs(2);

/// Runs until the agent exits.
pub(super) async fn enforce(pods: Pods) {
    let cx = pods.context();
    let mut remarkable = cx.volumes.local().remarkable();
    // The pods that were told of a volume, and whether they were evicted for it.
    let mut told: BTreeSet<(String, String, bool)> = BTreeSet::new();
    loop {
        let names: BTreeSet<String> =
            remarkable.borrow_and_update().iter().map(|it| it.volume.clone()).collect();
        told.retain(|(uid, volume, _)| names.contains(volume) && pods.by_uid(uid).is_some());
        for pod in pods.active("") {
            let uid = id(&pod).uid;
            for filling in cx.volumes.written_by(uid).into_iter().filter(|it| names.contains(&it.volume)) {
                let ends = filling.is_over_limit() && !is_critical(&pod);
                if !told.insert((uid.to_owned(), filling.volume.clone(), ends)) {
                    continue;
                }
                if ends {
                    terminate(&pods, &pod, format!("The {filling}. "), None, Some(IMMEDIATE));
                    cx.pressure.count("localvolume.limit");
                } else {
                    cx.api.warning(&pod, None, "VolumeFull", format!("The {filling}"));
                }
            }
        }
        let _ =
            tokio::time::timeout(if names.is_empty() { Duration::MAX } else { PERIOD }, remarkable.changed())
                .await;
    }
}
