//! Finds volumes of this machine whose data is not there.

use skep_configuration::Paths;
use skep_local_node::api::Api;
use skep_object::well_known::HOSTNAME;
use skep_views::VolumeDetails;

/// Number of volumes that are named.
const NAMED: usize = 20;

/// The path of a volume that a claim uses on this node, if pods wait while nothing is there.
fn path_on<'a>(volume: &'a VolumeDetails, node: &str) -> Option<&'a str> {
    let is_here = volume.node_requirements().any(|one| {
        one.key == HOSTNAME && one.operator == "In" && one.values.iter().any(|value| value == node)
    });
    let directory = volume.spec.host_path.as_ref().filter(|source| source.kind == "Directory");
    let path = directory.map_or(volume.local_path(), |source| source.path.as_str());
    Some(path).filter(|path| !path.is_empty() && is_here && volume.is_bound())
}

/// A problem for each such volume. `api` is that of an administrator.
pub(crate) fn absent(paths: &Paths, api: &Api, node: &str) -> Vec<String> {
    let volumes = match api.list("/api/v1/persistentvolumes") {
        Ok(volumes) => volumes,
        Err(refusal) => return vec![format!("cannot look for the data of volumes: {refusal}")],
    };
    let problem = |volume: &VolumeDetails| {
        let path =
            path_on(volume, node).filter(|path| paths.at(path).try_exists().is_ok_and(|exists| !exists))?;
        let (namespace, claim) = volume.claim();
        Some(format!(
            "the data of the claim {namespace}/{claim} is not in {path}, so its pods wait: mount its disk or move a restored copy there, \
             or begin without data by `mkdir -pm 777 {path}`"
        ))
    };
    let mut problems: Vec<String> = volumes.iter().filter_map(problem).collect();
    if problems.len() > NAMED {
        let more = problems.split_off(NAMED).len();
        problems.push(format!("the data of {more} further claims is absent, too"));
    }
    problems
}
