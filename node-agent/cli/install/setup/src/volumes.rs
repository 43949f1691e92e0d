//! Finds volumes of this machine whose data is not there.

use serde_json::Value;
use skep_host::api::Api;
use skep_machine::Paths;
use skep_object::json::{list, text, texts};
use skep_object::well_known::HOSTNAME;

/// Number of volumes that are named.
const NAMED: usize = 20;

/// The path of a volume that a claim uses on this node, if pods wait while nothing is there.
fn path_on<'a>(volume: &'a Value, node: &str) -> Option<&'a str> {
    let terms = list(volume, "/spec/nodeAffinity/required/nodeSelectorTerms").iter();
    let mut expressions = terms.flat_map(|term| list(term, "matchExpressions"));
    let is_here = expressions
        .any(|one| one["key"] == HOSTNAME && one["operator"] == "In" && texts(one, "values").contains(&node));
    let source = if text(volume, "/spec/hostPath/type") == "Directory" { "hostPath" } else { "local" };
    volume["spec"][source]["path"].as_str().filter(|_| is_here && text(volume, "/status/phase") == "Bound")
}

/// A problem for each such volume. `api` is that of an administrator.
pub(crate) fn absent(paths: &Paths, api: &Api, node: &str) -> Vec<String> {
    let volumes = match api.get("/api/v1/persistentvolumes") {
        Ok(volumes) => volumes,
        Err(refusal) => return vec![format!("cannot look for the data of volumes: {refusal}")],
    };
    let problem = |volume: &Value| {
        let path =
            path_on(volume, node).filter(|path| paths.at(path).try_exists().is_ok_and(|exists| !exists))?;
        let [namespace, claim] = ["namespace", "name"].map(|key| text(&volume["spec"]["claimRef"], key));
        Some(format!(
            "the data of the claim {namespace}/{claim} is not in {path}, so its pods wait: mount its disk or move a restored copy there, \
             or begin without data by `mkdir -pm 777 {path}`"
        ))
    };
    let mut problems: Vec<String> = list(&volumes, "items").iter().filter_map(problem).collect();
    if problems.len() > NAMED {
        let more = problems.split_off(NAMED).len();
        problems.push(format!("the data of {more} further claims is absent, too"));
    }
    problems
}
